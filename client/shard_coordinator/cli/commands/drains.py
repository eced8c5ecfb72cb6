"""`shardctl drain`: track the progress of drains."""

import click

from shard_coordinator.cli import field_orders, output, waits
from shard_coordinator.cli.session import Session, command
from shard_coordinator.network import calls


@click.group()
def drain() -> None:
    """Track drains of executors, hosts and zones."""


@command(drain, "list", can_watch=True)
async def list_(session: Session) -> None:
    """List the drains of the namespace."""
    await session.show_list(calls.drains(session.namespace), output.DRAINS)


@command(drain, "show", can_watch=True)
@click.argument("drain_id")
async def show(session: Session, drain_id: str) -> None:
    """Show a drain, its progress and what blocks it."""
    await session.show(calls.drain(session.namespace, drain_id), "id", first=field_orders.DRAIN)


@command(drain, "wait")
@click.argument("drain_id")
@waits.timeout_option
@waits.strict_option
async def wait(session: Session, drain_id: str, timeout_s: float, *, strict: bool = False) -> int:
    """Wait until a drain has finished, and the moved shards run."""
    return await waits.wait_drained(session, drain_id, timeout_s, is_strict=strict)
