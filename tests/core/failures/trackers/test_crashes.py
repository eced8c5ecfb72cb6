"""`CrashTracker`: which ends of an incarnation count as crashes, and when their strikes expire.

A crash adds a strike to each shard of the executor, and a shard keeps its newest `STRIKES_MAX`.
They are due to be forgotten `STRIKE_TTL_S` after the newest one, if the shard has run since.
`scan_expired` returns the keys of the shards that are due.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on.
"""

from dataclasses import replace

from coordinator.core import commands
from coordinator.core.failures.decisions.crash_loops import assess_crash
from coordinator.core.failures.trackers.crashes import CRASHES_MAX, NO_CRASH, CrashTracker
from coordinator.core.rules.poison import STRIKES_MAX
from coordinator.core.state.poison import STRIKE_TTL_S
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import NS


def add_strike(state: ClusterState) -> None:
    """Crash e1, and give shard "0" to its next incarnation. Each strike gets a later time."""
    incarnation = namespace_of(state).executors["e1"].incarnation
    next_number = int(incarnation.removeprefix("e1-")) + 1
    close = cmd.close_incarnation("e1", incarnation=incarnation)
    apply_ok(state, replace(close, is_crash=True, at_ms=cmd.AT_MS + next_number))
    apply_ok(state, cmd.join("e1", incarnation=f"e1-{next_number}"))
    apply_ok(state, cmd.move_shard("0", target="e1"))


def test_a_new_strike_delays_the_expiry_although_it_only_replaces_the_oldest() -> None:
    state = state_with(executors=1, shards=1)
    namespace, tracker = namespace_of(state), CrashTracker()
    for _ in range(STRIKES_MAX):
        add_strike(state)
    expires_ms = namespace.shards["0"].strikes[-1].at_ms + 1000 * STRIKE_TTL_S
    assert tracker.scan_expired(namespace, 0.0, expires_ms) == ["0"]
    add_strike(state)
    assert tracker.scan_expired(namespace, 0.0, expires_ms) == []


def test_remembered_crashes_are_bounded_and_unique() -> None:
    state = state_with(executors=2, shards=4)
    tracker = CrashTracker()
    for number in range(CRASHES_MAX + 5):
        for _ in range(2):  # the same incarnation twice
            tracker.record_crash(namespace_of(state), "e1", f"e1-{number}", now=number / 100)
    assert len(tracker) == CRASHES_MAX
    tracker.record_crash(namespace_of(state), "e1", "e1-late", now=3 * STRIKE_TTL_S)
    assert len(tracker) == 1  # the old ones have expired


def test_a_crash_during_a_mass_failure_is_not_counted() -> None:
    state = state_with(executors=6, shards=12)
    raised = commands.RaiseMassFailure(namespace=NS, silent=3, total=6, executors=(), at_ms=0)
    assert CrashTracker().record_crash(namespace_of(state), "e1", "e1-1", now=10.0).is_crash
    apply_ok(state, raised)
    assert CrashTracker().record_crash(namespace_of(state), "e1", "e1-1", now=10.0) == NO_CRASH


def test_unknown_evicted_waiting_and_leaving_incarnations_do_not_count_as_crashed() -> None:
    state = state_with(executors=3, shards=6)
    soft = SoftState(namespace_of(state), now=0.0)

    def counts_as_crash(executor: str, incarnation: str) -> bool:
        return assess_crash(namespace_of(state), soft, executor, incarnation, now=10.0).is_crash

    assert not counts_as_crash("unknown", "unknown-1")
    assert not counts_as_crash("e1", "an-unknown-incarnation")
    apply_ok(state, cmd.evict("e1"))
    assert not counts_as_crash("e1", "e1-1")
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    assert not counts_as_crash("e2", "e2-2")  # still waits for the lease of e2-1
    soft.reports.leaving.add(("e2", "e2-1"))  # its last heartbeat announced a shutdown
    assert not counts_as_crash("e2", "e2-1")
    assert counts_as_crash("e3", "e3-1")
