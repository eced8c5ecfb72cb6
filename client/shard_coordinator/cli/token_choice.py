"""Chooses the token that `shardctl` sends.

The token and the endpoints can come from different places. An operator who has exported
production's variables, or selected its profile, may pass `--endpoints http://other` for one
command. Production's token must not then cross the network unencrypted.
"""

import os
from collections.abc import Sequence
from functools import partial
from typing import Final

import click
from click.core import ParameterSource

from shard_coordinator._support.secret_values import hide
from shard_coordinator.cli.console import print_status
from shard_coordinator.network.endpoints import parse_endpoints

# There is no token flag, because other processes can read command-line arguments.
_TOKEN_VARIABLE: Final = "SHARDCTL_TOKEN"  # noqa: S105 - the variable's name


def choose_token(
    context: click.Context, urls: Sequence[str], *, has_tls: bool
) -> tuple[str | None, str | None]:
    """Return the token and the token file for these URLs, from the global options in `context`.

    At most one is set, and the file has precedence.
    """
    may_send = partial(may_send_token, context, urls, has_tls=has_tls)
    token_file: str | None = context.params["token_file"]
    token = hide(os.environ.get(_TOKEN_VARIABLE, "").strip() or None)
    if token_file is not None and may_send(context.get_parameter_source("token_file")):
        return None, token_file
    if token is not None and may_send(ParameterSource.ENVIRONMENT):
        return token, None
    if token_file or token:
        print_status(
            "warning: your token was set up for other endpoints, so it is not sent over plain HTTP;"
            " use https://, or pass --token-file"
        )
    return None, None


def may_send_token(
    context: click.Context, urls: Sequence[str], source: ParameterSource | None, *, has_tls: bool
) -> bool:
    """Whether a token from `source` may go to these URLs. One from a flag always may."""
    exported = os.environ.get("SHARDCTL_ENDPOINTS", "")
    in_profile = (context.default_map or {}).get("endpoints", "")
    configured_for: dict[ParameterSource | None, str] = {
        ParameterSource.ENVIRONMENT: exported or in_profile,
        ParameterSource.DEFAULT_MAP: in_profile or exported,
    }
    own = configured_for.get(source)
    return not own or not _has_plain_url(urls) or _asks_for_plain_http(own, has_tls=has_tls)


def _has_plain_url(urls: Sequence[str]) -> bool:
    return any(url.lower().startswith("http://") for url in urls)


def _asks_for_plain_http(endpoints: str, *, has_tls: bool) -> bool:
    try:
        return _has_plain_url(parse_endpoints(endpoints, has_tls=has_tls))
    except ValueError:
        return False
