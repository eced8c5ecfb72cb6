"""The top-level `shardctl` group and its global options."""

from importlib import metadata
from typing import cast

import click
from click.core import ParameterSource

from shard_coordinator.cli import profiles
from shard_coordinator.cli.commands.catalog import CatalogGroup
from shard_coordinator.cli.console import print_data
from shard_coordinator.cli.invocation import DEFAULT_TIMEOUT_S, Settings, run_group
from shard_coordinator.cli.output import FORMATS, Format
from shard_coordinator.cli.times import DURATION
from shard_coordinator.cli.token_choice import choose_token, may_send_token
from shard_coordinator.network.endpoints import parse_endpoints
from shard_coordinator.network.environment import DEFAULT_ENDPOINT

DISTRIBUTION = "shard-coordinator"
_OFFLINE_COMMANDS = {"completion", "profile", "version"}


@click.group(
    "shardctl",
    cls=CatalogGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="Exit status: 0 success, 1 refused, 2 usage error or not confirmed, 3 not found,"
    " 4 conflict, 5 unreachable or no quorum, 6 wait timed out, 7 finished but a stop failed,"
    " 8 drained but moved shards fail (with --strict, also other executors),"
    " 130 interrupted.",
)
@click.option(
    "--profile",
    envvar="SHARDCTL_PROFILE",
    metavar="NAME",
    is_eager=True,
    callback=profiles.load,
    help="Profile to use; see `shardctl profile`. [SHARDCTL_PROFILE]",
)
@click.option(
    "--endpoints",
    envvar="SHARDCTL_ENDPOINTS",
    default=DEFAULT_ENDPOINT,
    metavar="URL,URL",
    show_default=True,
    help="API URLs of the coordinator nodes, or local://. [SHARDCTL_ENDPOINTS]",
)
@click.option(
    "-n",
    "--namespace",
    envvar="SHARDCTL_NAMESPACE",
    metavar="NS",
    help="Namespace to operate on. [SHARDCTL_NAMESPACE]",
)
@click.option(
    "-o",
    "--output",
    type=click.Choice(FORMATS, case_sensitive=False),
    default="table",
    show_default=True,
    help="Output format.",
)
@click.option("--no-header", is_flag=True, help="Omit column headers.")
@click.option(
    "--token-file",
    envvar="SHARDCTL_TOKEN_FILE",
    metavar="FILE",
    help="File with the bearer token, readable only by you. Overrides a token in SHARDCTL_TOKEN."
    " [SHARDCTL_TOKEN_FILE]",
)
@click.option(
    "--ca-file",
    envvar="SHARDCTL_CA_FILE",
    metavar="FILE",
    help="CA certificate for verifying nodes, instead of the system CAs. [SHARDCTL_CA_FILE]",
)
@click.option(
    "--certificate",
    envvar="SHARDCTL_CERTIFICATE",
    metavar="FILE",
    help="Client TLS certificate, used instead of a token. [SHARDCTL_CERTIFICATE]",
)
@click.option(
    "--key",
    envvar="SHARDCTL_KEY",
    metavar="FILE",
    help="Private key of the client certificate, if stored separately. [SHARDCTL_KEY]",
)
@click.option(
    "--request-timeout",
    type=DURATION,
    default=DEFAULT_TIMEOUT_S,
    show_default=True,
    help="Timeout of each request, including retries.",
)
@click.version_option(package_name=DISTRIBUTION, message="%(prog)s %(version)s")
@click.pass_context
def shardctl(
    context: click.Context,
    /,
    *,
    profile: str | None,
    endpoints: str,
    namespace: str | None,
    output: str,
    no_header: bool,
    token_file: str | None,
    ca_file: str | None,
    certificate: str | None,
    key: str | None,
    request_timeout: float,
) -> None:
    """Inspect and manage a Shard Coordinator cluster."""
    has_tls, token = bool(ca_file or certificate), None
    try:
        urls = parse_endpoints(endpoints, has_tls=has_tls)
        if context.invoked_subcommand not in _OFFLINE_COMMANDS:
            profiles.check_named_profile(context, profile)
            token, token_file = choose_token(context, urls, has_tls=has_tls)
            parse_endpoints(endpoints, has_tls=has_tls, has_token=bool(token or token_file))
    except ValueError as error:
        raise click.UsageError(f"{error}: check --endpoints or SHARDCTL_ENDPOINTS") from None
    may_send = may_send_token(context, urls, ParameterSource.ENVIRONMENT, has_tls=has_tls)
    context.default_map = None  # a key such as "namespace" must not apply to that subcommand
    context.obj = Settings(
        endpoints=urls,
        namespace=namespace,
        output=cast("Format", output),
        has_header=not no_header,
        token=token,
        token_file=token_file,
        may_send_exported_token=may_send,
        ca_file=ca_file,
        certificate=certificate,
        key=key,
        timeout_s=request_timeout,
    )


@shardctl.command()
def version() -> None:
    """Print the version."""
    print_data(metadata.version(DISTRIBUTION))


shardctl.add_command(profiles.profile)


def run(arguments: list[str]) -> int:
    """Run a command line and return its exit code."""
    return run_group(shardctl, arguments)
