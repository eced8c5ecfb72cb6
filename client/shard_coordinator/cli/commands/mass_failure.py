"""`shardctl mass-failure`: inspect and override paused failover."""

import click

from shard_coordinator import views
from shard_coordinator.cli.prompts import confirm, yes_option
from shard_coordinator.cli.session import Session, command
from shard_coordinator.network import calls


@click.group("mass-failure")
def mass_failure() -> None:
    """Manage failover when many executors are unresponsive."""


@command(mass_failure, "status", can_watch=True)
async def status(session: Session) -> None:
    """Show whether failover is paused and which executors are unresponsive."""
    await session.show(calls.mass_failure(session.namespace), "state")


@command(mass_failure, "proceed", is_change=True)
@click.option("--reason", required=True, help="Reason to record in the event log.")
@yes_option
async def proceed(session: Session, *, reason: str, yes: bool) -> None:
    """Fail over the unresponsive executors, for this outage only."""
    skip = yes or session.is_dry_run
    warning = (
        f"All shards of the unresponsive executors in {session.namespace} will move. With"
        " on_lease_loss=continue, those of an executor that is still alive will run twice."
    )
    confirm(warning, session.namespace, skip=skip)
    call = calls.proceed_mass_failure(session.namespace, reason)
    await session.change(call, "state", _describe_result)


def _describe_result(view: views.MassFailureView) -> str:
    if view.state == "none":
        return f"no mass failure in {view.namespace}; nothing was changed"
    return f"failing over {view.given_up} unresponsive executors in {view.namespace}"
