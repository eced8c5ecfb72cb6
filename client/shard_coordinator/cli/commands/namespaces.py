"""`shardctl namespace`: manage namespaces and their policies."""

from typing import Any

import click
import msgspec

from shard_coordinator import views
from shard_coordinator._support.parsing.values import (
    is_duration_field,
    normalize_choice,
    parse_boolean,
    parse_duration,
)
from shard_coordinator.cli import field_orders, output
from shard_coordinator.cli.prompts import confirm, yes_option
from shard_coordinator.cli.session import Session, command
from shard_coordinator.network import calls


@click.group()
def namespace() -> None:
    """Manage namespaces and their policies."""


def parse_policy(settings: tuple[str, ...]) -> dict[str, Any]:
    """Parse `a.b=value` settings into a nested dict. Values that are not JSON are strings."""
    policy: dict[str, Any] = {}
    for setting in settings:
        path, equals, text = (part.strip() for part in setting.partition("="))
        if not equals or not path:
            raise click.UsageError(f"--set takes FIELD=VALUE, not {setting!r}")
        *parents, field = path.split(".")
        section = policy
        for parent in parents:
            section = section.setdefault(parent, {})
            if not isinstance(section, dict):
                raise click.UsageError(f"--set {setting}: {parent} is already set to a value")
        section[field] = _parse_value(path, text)
    return policy


def _parse_value(path: str, text: str) -> object:
    """Read a value as its field's type. The node validates the result."""
    try:
        value = msgspec.json.decode(text)
    except msgspec.DecodeError:
        value = text
    default: object = views.Policy()
    for name in path.split("."):
        default = getattr(default, name, None)
    flag = parse_boolean(str(value))
    if flag is not None and isinstance(default, bool):
        return flag
    if flag is not None and default in ("on", "off"):
        return "on" if flag else "off"
    if isinstance(value, str) and is_duration_field(path):
        seconds = parse_duration(value)
        return normalize_choice(value) if seconds is None else seconds
    if isinstance(value, str) and isinstance(default, str) and default:
        return normalize_choice(value)
    return value


_SET = click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="FIELD=VALUE",
    help="Set a policy field, such as balancer.mode=off. Repeatable.",
)
_NAME = click.argument("name")


@command(namespace, "list")
async def list_(session: Session) -> None:
    """List every namespace."""
    await session.show_list(calls.namespaces(), output.NAMESPACES)


@command(namespace, "show")
@_NAME
async def show(session: Session, name: str) -> None:
    """Show a namespace and its policy."""
    await session.show(calls.namespace(name), "namespace", first=field_orders.NAMESPACE)


@command(namespace, "create", is_change=True)
@_NAME
@click.option(
    "--kind",
    type=click.Choice(["open", "fixed"], case_sensitive=False),
    help="Defaults to fixed with --shard-count, otherwise open.",
)
@click.option(
    "--shard-count",
    type=click.IntRange(min=1),
    metavar="N",
    help="Number of shards in a fixed namespace.",
)
@_SET
async def create(
    session: Session,
    name: str,
    kind: str | None,
    shard_count: int | None,
    settings: tuple[str, ...],
) -> None:
    """Create a namespace if it does not exist.

    A fixed namespace has numbered shards. An open one creates named shards on first use.
    """
    kind = kind or ("open" if shard_count is None else "fixed")
    call = calls.create_namespace(
        name,
        "fixed" if kind == "fixed" else "open",
        shard_count,
        parse_policy(settings) or None,
    )
    await session.change(call, "namespace", _describe_created)


def _describe_created(view: views.NamespaceView) -> str:
    message = f"namespace {view.namespace} is set up"
    if not view.recovering:
        return message
    return f"{message}; assignment starts in about {view.policy.lease_ttl_s:g} s"


@command(namespace, "update", is_change=True)
@_NAME
@_SET
@click.option("--if-version", type=int, help="Update only if the policy still has this version.")
@click.option("--reason", default="", help="Reason to record in the event log.")
async def update(
    session: Session, name: str, settings: tuple[str, ...], if_version: int | None, reason: str
) -> None:
    """Update the policy of a namespace."""
    if not settings:
        raise click.UsageError("nothing to change: pass --set FIELD=VALUE")
    if_match = "" if if_version is None else f'"{if_version}"'
    call = calls.change_policy(name, parse_policy(settings), if_match, reason)
    await session.change(call, "namespace", f"updated the policy of {name}")


@command(namespace, "delete", is_change=True)
@_NAME
@click.option("--force", is_flag=True, help="Delete even if it has live executors.")
@yes_option
async def delete(session: Session, name: str, *, force: bool, yes: bool) -> None:
    """Delete a namespace and all its shards.

    If the nodes' settings list it, the next leader creates it again: remove it there first.
    """
    confirm(f"This deletes {name} and all its shards.", name, skip=yes or session.is_dry_run)
    call = calls.delete_namespace(name, force=force)
    await session.change(call, "namespace", f"namespace {name} is deleted")
