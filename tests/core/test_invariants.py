"""The invariant checks, on which many tests rely, detect states that were corrupted on purpose.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn.
"""

from dataclasses import replace

import pytest

from coordinator.core.model.events import Event, EventKind, position_at
from coordinator.core.model.shard import Fate, Shard, ShardState
from coordinator.core.model.types import ClaimWindow, CloseCause
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core.builders import epoch_of, leave_for_restart, namespace_of, shard_record, state_with
from tests.core.invariants import invariant_violations, namespace_violations


def violations_with_shard(state: ClusterState, corrupt: Shard) -> list[str]:
    """The violations in a copy of the namespace in which this record replaces that of its key."""
    image = namespace_of(state).image()
    others = [shard for shard in image.shards if shard.key != corrupt.key]
    return namespace_violations(
        NamespaceState.from_image(replace(image, shards=(corrupt, *others)))
    )


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"executor": None}, "owned with owner None"),
        ({"executor": "e9"}, "owned by the unknown e9"),
        ({"epoch": 0}, "owned without an epoch"),
        ({"state": ShardState.RELEASING, "target": "e9"}, "moving to the unknown e9"),
        ({"target": "e2"}, "owned of e1 with target e2"),
        ({"state": ShardState.RELEASING, "target": "e1"}, "releasing of e1 with target e1"),
        ({"state": ShardState.PREPARING}, "preparing without a target"),
        ({"overdue": True}, "overdue while owned"),
        ({"is_warm": True}, "warm while owned"),
        ({"state": ShardState.PARKED}, "parked with owner e1"),
        ({"fate": Fate.RETIRED}, "owned while being retired"),
        ({"reserved": "e2"}, "owned and reserved for e2"),
        ({"state": ShardState.VACANT, "executor": None, "fate": Fate.PARKED}, "vacant with fate"),
    ],
)
def test_invariants_detect_inconsistent_shard(changes: dict[str, object], expected: str) -> None:
    state = state_with(executors=2, shards=2)
    corrupt = shard_record(state, "0").replace(**changes)
    assert any(expected in message for message in violations_with_shard(state, corrupt))


def test_invariants_detect_duplicate_epoch() -> None:
    state = state_with(executors=1, shards=2)
    corrupt = shard_record(state, "1").replace(epoch=shard_record(state, "0").epoch)
    assert any("share an epoch" in message for message in violations_with_shard(state, corrupt))


def test_invariants_detect_stale_index() -> None:
    state = state_with(executors=1, shards=1)
    namespace_of(state).placeable["9"] = None  # an unknown key in the index of unassigned shards
    assert namespace_violations(namespace_of(state)) == [
        "index placeable disagrees with the tables"
    ]


def test_invariants_detect_invalid_executor_and_lease_bound() -> None:
    state = state_with(executors=2, shards=0)
    namespace = namespace_of(state)
    # Three corruptions: e1 is its own predecessor, the registered e2 is recorded as closed, and the
    # lease bound is below the policy's lease.
    namespace.executors["e1"] = replace(namespace.executors["e1"], predecessor="e1-1")
    namespace.closed["e2", "e2-1"] = CloseCause.EXPIRED
    namespace.info = replace(namespace.info, lease_bound_s=1.0)
    assert namespace_violations(namespace) == [
        "leases of 10.0 s beyond the bound 1.0",
        "executor 'e1': waits for itself",
        "executor 'e2': registered although expired",
    ]


def test_invariants_detect_invalid_reservation() -> None:
    state = state_with(executors=2, shards=2)
    leave_for_restart(state, "e1")
    namespace = namespace_of(state)
    # Register e1 again without ending its reservation, and open a claim window.
    namespace.executors["e1"] = replace(namespace.executors["e2"], id="e1", incarnation="e1-2")
    namespace.info = replace(namespace.info, window=ClaimWindow(lease_s=10.0, epoch_floor=1))
    assert namespace_violations(namespace) == [
        "shards are reserved during a claim window",
        "executor 'e1': is registered but still has a reservation",
    ]


def test_invariants_detect_invalid_event_ids() -> None:
    state = state_with(executors=2, shards=0)
    ring = namespace_of(state).events
    # Append every event a second time.
    ring.load([*ring])
    assert namespace_violations(namespace_of(state)) == ["events share ids or are out of order"]


def test_invariants_detect_an_event_from_a_future_revision() -> None:
    state = state_with(executors=1, shards=0)
    late = Event(id=position_at(revision=99), at_ms=0, kind=EventKind.EXECUTOR_JOINED)
    namespace_of(state).events.load([late])
    assert namespace_violations(namespace_of(state)) == [f"event {late.id} has a future revision"]


def test_invariants_detect_an_epoch_and_a_revision_that_their_counters_have_not_passed() -> None:
    state = state_with(executors=1, shards=1)
    state.next_epoch = epoch_of(state, "0")
    state.next_revision = namespace_of(state).revision
    violations = invariant_violations(state)
    assert len(violations) == 2
    assert all("was never handed out" in message for message in violations)
    assert invariant_violations(ClusterState()) == []
