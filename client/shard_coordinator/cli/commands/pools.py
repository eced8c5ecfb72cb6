"""`shardctl pool`: reserve executors for certain shards."""

import click

from shard_coordinator import views
from shard_coordinator.cli.console import print_status
from shard_coordinator.cli.output import TableLayout, field_column
from shard_coordinator.cli.session import Session, command
from shard_coordinator.network import calls
from shard_coordinator.wire.protocol import decoded, encoded

POOLS = TableLayout(
    "pools",
    "pool",
    (
        *map(field_column, ("pool", "executors", "available", "needed", "shards", "load")),
        *map(field_column, ("memory", "waiting", "outside", "over_ceiling")),
    ),
)
_REASON = click.option("--reason", default="", help="Reason to record in the event log.")


@click.group()
def pool() -> None:
    """Reserve executors for certain shards, and see which shards wait."""


@command(pool, "list", can_watch=True)
async def list_(session: Session) -> None:
    """List the pools, with their waiting shards."""
    page = await session.show_list(calls.pools(session.namespace), POOLS)
    for view in page.pools:
        if view.waiting and session.is_table:
            print_status(f"shard {view.waiting_example!r} waits: {view.waiting_why}")


@command(pool, "show")
@click.argument("name")
async def show(session: Session, name: str) -> None:
    """Show the rule of a pool."""
    session.print_item(encoded(calls.find_pool(await _namespace(session), name)), "name")


@command(pool, "set", is_change=True)
@click.argument("name")
@click.option("--shard", "keys", multiple=True, metavar="KEY", help="Select a shard. Repeatable.")
@click.option(
    "--prefix", "prefixes", multiple=True, help="Select shards by key prefix. Repeatable."
)
@click.option("--zone", "zones", multiple=True, help="Select executors in any of these zones.")
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="NAME=VALUE",
    help="Select executors with all of these labels.",
)
@click.option(
    "--when-empty",
    type=click.Choice(["wait", "anywhere"], case_sensitive=False),
    default="wait",
    show_default=True,
    help="What the shards do while no executor of the pool accepts shards.",
)
@_REASON
async def set_(
    session: Session,
    name: str,
    *,
    keys: tuple[str, ...],
    prefixes: tuple[str, ...],
    zones: tuple[str, ...],
    labels: tuple[str, ...],
    when_empty: str,
    reason: str,
) -> None:
    """Create or replace a pool. Shards that are then in the wrong pool move by handoff.

    If several pools match a shard, one that lists its whole key wins, and otherwise the longest
    prefix. If several match an executor, the one with the most labels wins, then one with zones,
    and then the first by name.

    A pool is refused if another has the same key or prefix, or the same zone with the same labels,
    or if it contradicts a pin. A namespace can have 64 pools, with 32 KiB of rules in total. A pool
    whose executors merely have no room is not empty.
    """
    required: dict[str, str] = {}
    for text in labels:
        label, equals, value = text.partition("=")
        if not (label and equals) or label in required:
            raise click.UsageError(f"--label takes NAME=VALUE, once per name, not {text!r}")
        required[label] = value
    rule = views.Pool(name, keys, prefixes, zones, required, when_empty)
    call = calls.set_pool(await _namespace(session), rule, reason)
    await session.change(call, "namespace", f"pool {name} is set; see `pool list` for progress")


@command(pool, "delete", is_change=True)
@click.argument("name")
@_REASON
async def delete(session: Session, name: str, reason: str) -> None:
    """Delete a pool's rule. Its shards keep running."""
    call = calls.delete_pool(await _namespace(session), name, reason)
    await session.change(call, "namespace", f"pool {name} is deleted")


async def _namespace(session: Session) -> views.NamespaceView:
    return decoded(await session.fetch(calls.namespace(session.namespace)), views.NamespaceView)
