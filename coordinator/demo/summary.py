"""Summarizes and checks a demo run, using only the recorded measurements and events."""

from typing import Final

import msgspec
from rich.console import Console
from rich.table import Table

from coordinator.demo import explanations, ownership
from coordinator.demo.display_state import Balance
from coordinator.demo.lookups import Lookup, LookupCounts, classify
from coordinator.demo.monitor import LEASE_S
from coordinator.demo.ownership import Tenure
from coordinator.demo.scenario import Measurements
from shard_coordinator.views import ShardView

DIGITS: Final = 4


class Summary(msgspec.Struct, kw_only=True):
    """The last line of `--json`."""

    ok: bool = False
    spread_before: float | None = None
    """Under hash placement, just before the balancer was resumed."""
    spread_after: float | None = None
    """Balanced, just before the scale-out."""
    best_possible: float | None = None
    """The lowest spread that any placement of the loads of that moment can have."""
    spread_hash: float | None = None
    """What hash placement would give for the loads of that moment."""
    moves: int = 0
    """Moves between resuming the balancer and the scale-out."""
    moves_before_drain: int = 0
    """For balancing and the scale-out together."""
    moves_after_leader_loss: int = 0
    """Moves made by the new leader, between the leader kill and the executor kill."""
    moves_total: int = 0
    """All moves: balancing, scale-out, drain and crash."""
    moves_explained: int = 0
    """The number of moves that `shardctl shard inspect` explains."""
    example_shard: str = ""
    example_why: str = ""
    """One example explanation."""
    lookups: int = 0
    lost_lookups: int = 0
    misdirected_lookups: int = 0
    excused_lookups: int = 0
    """Within the lease of the executor that was killed."""
    overlaps: int = 0
    epoch_faults: int = 0
    drains_started: int = 0
    drains_completed: int = 0
    drain_s: float | None = None
    failover_s: float | None = None
    rejoin_s: float | None = None
    crash_recovery_s: float | None = None
    """From the kill until the last of the executor's shards ran again elsewhere."""
    settle_s: float | None = None
    hottest_before: float | None = None
    hottest_after: float | None = None
    spread_scaled: float | None = None
    """After the scale-out."""
    hottest_scaled: float | None = None
    scale_out_s: float | None = None
    """From the start of the new processes until the fleet was balanced."""
    executors: int = 0
    shards: int = 0
    seconds: float = 0.0
    faults: list[str] = []
    """Failure messages; empty when `ok`."""


def summarise(
    measured: Measurements, tenures: list[Tenure], lookups: list[Lookup], seconds: float
) -> Summary:
    """Build the summary, listing any failures in `faults`."""
    overlaps, faults = ownership.overlaps(tenures), ownership.epoch_faults(tenures)
    by_key = ownership.by_key(tenures)
    counts = classify(lookups, by_key, measured.crashes, measured.outages)
    before, after = measured.before, measured.after
    moved = explanations.moves_of(tenures, 0.0, measured.inspected_at or float("inf"))
    # A run that ended earlier inspected no shards and reports its own error.
    unexplained = (
        [] if measured.inspected_at is None else explanations.unexplained(moved, measured.inspected)
    )
    example = _example(measured)
    balancing = ownership.moves(
        tenures, measured.balancing_from, measured.drain_from or float("inf")
    )
    summary = Summary(
        spread_before=_rounded(before.spread if before else None),
        spread_after=_rounded(after.spread if after else None),
        best_possible=_rounded(after.best_possible if after else None),
        spread_hash=_rounded(after.static_hash if after else None),
        hottest_before=_rounded(_peak_ratio(before)),
        hottest_after=_rounded(_peak_ratio(after)),
        spread_scaled=_rounded(measured.scaled.spread if measured.scaled else None),
        hottest_scaled=_rounded(_peak_ratio(measured.scaled)),
        scale_out_s=_rounded(measured.scale_out_s),
        moves=ownership.moves(
            tenures, measured.balancing_from, measured.scale_out_from or float("inf")
        ),
        moves_before_drain=balancing,
        moves_after_leader_loss=sum(
            ownership.moves(tenures, outage.since, crash.at)
            for outage, crash in zip(measured.outages, measured.crashes, strict=False)
        ),
        moves_total=len(moved),
        moves_explained=0 if measured.inspected_at is None else len(moved) - len(unexplained),
        example_shard="" if example is None else example.key,
        example_why="" if example is None else example.why_here,
        lookups=counts.lookups,
        lost_lookups=counts.lost,
        misdirected_lookups=counts.misdirected,
        excused_lookups=counts.excused,
        overlaps=len(overlaps),
        epoch_faults=len(faults),
        drains_started=measured.drains_started,
        drains_completed=measured.drains_completed,
        drain_s=_rounded(measured.drain_s),
        failover_s=_rounded(measured.failover_s),
        rejoin_s=_rounded(measured.rejoin_s),
        crash_recovery_s=_rounded(_recovery_s(tenures, measured)),
        settle_s=_rounded(measured.settle_s),
        executors=len({tenure.executor for tenure in tenures}),
        shards=len(by_key),
        seconds=round(seconds, 1),
    )
    summary.faults = [
        *_faults(summary, counts),
        *(
            f"the fleet was not balanced after {step}"
            for step, balance in (("balancing", after), ("the scale-out", measured.scaled))
            if balance is None or not balance.is_balanced
        ),
        *(_overlap(one) for one in overlaps[:3]),
        *([f"{len(unexplained)} of {len(moved)} moves are not explained"] if unexplained else []),
        *(
            f"no explanation of why {one.key} moved from {one.source} to {one.target}"
            for one in unexplained[:3]
        ),
    ]
    summary.ok = not summary.faults
    return summary


def _example(measured: Measurements) -> ShardView | None:
    """Pick the shard with the most detailed explanation, preferring balancing moves."""
    views = sorted(measured.inspected.values(), key=lambda view: (view.why != "balance", view.key))
    return next(iter(views), None)


def _peak_ratio(balance: Balance | None) -> float | None:
    """Return the highest load divided by the mean: 1.3 means 30 % above the mean."""
    return None if balance is None or not balance.mean else balance.hottest / balance.mean


def _recovery_s(tenures: list[Tenure], measured: Measurements) -> float | None:
    times = [
        seconds
        for crash in measured.crashes
        for seconds in ownership.orphaned_s(tenures, crash.executor, crash.at).values()
    ]
    return max(times, default=None)


def _faults(summary: Summary, counts: LookupCounts) -> list[str]:
    result = []
    if not summary.lookups:
        result.append("no lookup was made")
    if summary.lost_lookups:
        result.append(f"{summary.lost_lookups} lookups found no owner")
    if summary.misdirected_lookups:
        result.append(f"{summary.misdirected_lookups} lookups named an executor without the shard")
    result += counts.examples
    if summary.overlaps:
        result.append(f"{summary.overlaps} times two executors ran a shard with valid leases")
    if summary.epoch_faults:
        result.append(f"{summary.epoch_faults} times an epoch did not rise")
    if not summary.drains_started or summary.drains_completed < summary.drains_started:
        result.append(f"{summary.drains_completed} of {summary.drains_started} drains completed")
    if summary.failover_s is None:
        result.append("writes did not resume after the leader was killed")
    if summary.crash_recovery_s is None or summary.crash_recovery_s == float("inf"):
        result.append("not all of the killed executor's shards restarted")
    return result


def _overlap(one: ownership.Overlap) -> str:
    return (
        f"{one.earlier.key}: {one.earlier.executor} (epoch {one.earlier.epoch_last}) was valid"
        f" {one.seconds:.3f} s into {one.later.executor} (epoch {one.later.epoch_first})"
    )


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, DIGITS)


def show(summary: Summary, console: Console) -> None:
    """Print the before-and-after summary."""
    table = Table(title="Before → after", title_justify="left", show_edge=False, pad_edge=False)
    for column in ("", "hashing", "balanced", "best possible", "after scale-out"):
        table.add_column(column, justify="left" if not column else "right")
    table.add_row(
        "spread of load",
        _format(summary.spread_before),
        _format(summary.spread_after),
        _format(summary.best_possible),
        _format(summary.spread_scaled),
    )
    table.add_row(
        "hottest ÷ mean",
        _format(summary.hottest_before),
        _format(summary.hottest_after),
        "",
        _format(summary.hottest_scaled),
    )
    console.print(table)
    console.print(
        f"\nBalancing {summary.shards} shards took {summary.moves} moves. The scale-out took"
        f" {summary.moves_before_drain - summary.moves} moves and {_format(summary.scale_out_s)} s."
        f" The host was drained in {_format(summary.drain_s)} s, writes worked"
        f" {_format(summary.failover_s)} s after the leader was killed, and all shards of the"
        f" killed executor ran again after {_format(summary.crash_recovery_s)} s."
        f" The demo shortens the lease to {LEASE_S:g} s.\n"
        f"{summary.lookups:,} lookups: {summary.lost_lookups} lost,"
        f" {summary.misdirected_lookups} misdirected, {summary.excused_lookups} within the killed"
        f" executor's lease. {summary.overlaps} overlaps of ownership.\n"
        f"`shardctl shard inspect` explained {summary.moves_explained} of {summary.moves_total}"
        f" moves: {summary.example_shard} is where it is because {summary.example_why}.",
        highlight=False,
        markup=False,
    )
    for fault in summary.faults:
        console.print(f"FAULT: {fault}", style="red", markup=False, highlight=False)


def _format(value: float | None) -> str:
    return "?" if value is None else f"{value:.2f}"
