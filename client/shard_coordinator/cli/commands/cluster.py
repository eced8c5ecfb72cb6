"""`shardctl cluster`: inspect and manage the coordinator nodes."""

import click
import msgspec

from shard_coordinator import errors, views
from shard_coordinator._support.plurals import counted
from shard_coordinator.admin import members
from shard_coordinator.cli import field_orders, output
from shard_coordinator.cli.console import print_data, print_status
from shard_coordinator.cli.errors import printable
from shard_coordinator.cli.session import Session, command
from shard_coordinator.cli.survey import Survey, describe_hold, lost_namespace_warnings, read_holds
from shard_coordinator.network import calls

# Exit codes of the Nagios plugin convention.
_OK, _WARNING, _CRITICAL = 0, 1, 2

_MAIN_FIELDS = ("cluster_id", "node", "leader", "term", "has_quorum", "storage", "format")
# `cluster status` shows these only if they are set.
_FAULT_FIELDS = (
    "storage_fault",
    "is_outvoted",
    "config_faults",
    "warnings",
    "notices",
    "config_notes",
    "missing_namespaces",
    "alarms",
)


@click.group()
def cluster() -> None:
    """Inspect and manage the coordinator nodes."""


@command(cluster, "status")
async def status(session: Session) -> None:
    """Show the leader, the term and every node. With -o wide, also the log and the snapshot."""
    body = await session.fetch(calls.cluster())
    if not session.is_table:
        session.print_item(body, "cluster_id")
        return
    fields = msgspec.json.decode(body)
    hidden = ["nodes"]
    if session.settings.output != "wide" and session.terminal_width:
        shown = {*_MAIN_FIELDS, *filter(fields.get, _FAULT_FIELDS)}
        hidden = [field for field in fields if field not in shown]
    session.print_item(body, "cluster_id", without=hidden, first=field_orders.CLUSTER)
    session.print_list(body, output.NODES, before="\n")


@command(cluster, "transfer-leader", is_change=True)
@click.option("--to", metavar="NODE", help="New leader. Chosen automatically if omitted.")
async def transfer_leader(session: Session, to: str | None) -> None:
    """Transfer leadership to another node."""
    call = calls.transfer_leadership(to)
    await session.change(call, "leader", f"transferring leadership to {to or 'another node'}")


@command(cluster, "raise-epoch-floor", is_change=True)
@click.argument("epoch", type=click.IntRange(min=0))
@click.option("--reason", default="", help="Reason to record in the event log.")
async def raise_epoch_floor(session: Session, epoch: int, reason: str) -> None:
    """Raise all epochs above EPOCH, the highest that any fenced store has seen.

    Running shards get higher epochs without stopping, except under `shardctl run`. It is safe to
    repeat. An epoch that is more than a day ahead of the leader's clock is refused.
    """
    await session.change(
        calls.raise_epoch_floor(epoch, reason),
        "next_epoch",
        lambda floor: f"epochs are above {epoch}; shards with a new epoch: {floor.shards}",
    )


@command(cluster, "add-member", is_change=True)
@click.argument("node")
@click.option("--api", metavar="URL", required=True, help="The node's API URL.")
@click.option("--raft", metavar="HOST:PORT", required=True, help="The node's Raft address.")
async def add_member(session: Session, node: str, api: str, raft: str) -> None:
    """Add a node. It votes once it has started and caught up."""
    await members.check_add(session.operator.connection, node, raft, session.settings.timeout_s)
    message = f"added {node}; list it in node.peers on every node, and start it empty"
    await session.change(calls.move_member(node, api, raft), "leader", message)


@command(cluster, "remove-member", is_change=True)
@click.argument("node")
async def remove_member(session: Session, node: str) -> None:
    """Remove a node, which then exits.

    The node may be down, as long as a majority of the remaining ones is up. It refuses to start
    again with its old journal.
    """
    message = f"removed {node}; disable its service, and delete it from node.peers on every node"
    await session.change(calls.remove_member(node), "leader", message)


@command(cluster, "move-member", is_change=True)
@click.argument("node")
@click.option("--api", metavar="URL", required=True, help="New API URL.")
@click.option("--raft", metavar="HOST:PORT", help="New Raft address, if it changes.")
async def move_member(session: Session, node: str, api: str, raft: str | None) -> None:
    """Register new addresses for a stopped node before restarting it."""
    await members.check_move(session.operator.connection, node, session.settings.timeout_s)
    call = calls.move_member(node, api, raft)
    await session.change(call, "leader", f"{node} is now registered at {raft or api}")


@command(cluster, "check")
@click.option(
    "--for-restart",
    is_flag=True,
    help="Exit with 0 if the only faults, such as failing tasks, need not delay a restart.",
)
async def check(session: Session, *, for_restart: bool) -> int:
    """Check cluster health, for use by monitoring systems.

    Asks every node. Exits with 0 if healthy, 1 if a node is unreachable or faulty or a namespace is
    missing or needs attention, and 2 if there is no quorum, no node responds or the nodes' states
    differ. Lines that start with "notice:" do not change the exit code.
    """
    survey = Survey(session.operator.connection, session.settings.timeout_s)
    await survey.run()
    view = survey.quorum_view
    if view is None:
        problems = [*survey.node_warnings(), *sorted(set(map(str, survey.failures.values())))]
        print_data(printable(f"CRITICAL: {'; '.join(problems)}"))
        return _CRITICAL
    if problems := survey.divergence():
        print_data(printable(f"CRITICAL: {'; '.join(problems)}; leader {view.leader}"))
        print_data("To repair this, see ShardCoordinatorDiverged in the runbook.")
        return _CRITICAL
    _print_notes(survey)
    missing = [node.node for node in view.nodes if not node.is_reachable]
    warnings = [f"not reachable: {', '.join(missing)}"] if missing else []
    warnings += [
        survey.describe_silence(node) for node in survey.unanswered() if node.node not in missing
    ]
    warnings += survey.node_warnings()
    warnings += lost_namespace_warnings(survey.views.values())
    warnings += [_describe_alarm(alarm) for alarm in view.alarms]
    try:
        holds = await read_holds(session.operator.connection, session.settings.timeout_s)
    except errors.ShardCoordinatorError as error:
        holds = []
        warnings.append(f"cannot read holds: {error}")
    faults = [hold for hold in holds if hold.needs_attention]
    may_restart = not warnings and not any(map(_blocks_restart, faults))
    warnings += [f"{hold.kind} hold in {hold.namespace}" for hold in faults]
    if warnings:
        print_data(printable(f"WARNING: {'; '.join(warnings)}; leader {view.leader}"))
    else:
        print_data(
            f"OK: {counted(len(view.nodes), 'node')}, leader {view.leader}, term {view.term}"
        )
    for hold in faults:
        print_data(printable(describe_hold(hold)))
    notices = [describe_hold(hold) for hold in holds if hold.severity == "notice"]
    for notice in survey.node_notices() + notices:
        print_data(printable(f"notice: {notice}"))
    if for_restart and may_restart:
        return _OK
    return _WARNING if warnings else _OK


def _blocks_restart(hold: views.HoldView) -> bool:
    return hold.severity != "warning"  # an unknown severity blocks too


def _print_notes(survey: Survey) -> None:
    """Print outdated settings. They are no warning, since every member change causes them."""
    notes = [
        f"note: {name}: {note}"
        for name, view in sorted(survey.views.items())
        for note in view.config_notes
    ]
    for note in notes:
        print_status(note)
    if notes:
        print_status("note: nodes see an edited node.peers after a reload (SIGHUP) or a restart")


def _describe_alarm(alarm: views.AlarmView) -> str:
    summary = f"{alarm.alarm} in {alarm.namespace}"
    if alarm.alarm != "mass_failure":
        return f"{summary}: {alarm.state}"
    failover = "is paused" if alarm.state == "holding" else "has resumed"
    return f"{summary}: many executors are unresponsive and failover {failover}"
