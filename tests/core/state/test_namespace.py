"""`NamespaceState`: its queries, indexes and wake-ups, and the invariant checks that tests use.

An executor's long poll wakes when its `assignments_revision` rises. `image()` copies the state for
a snapshot, and `view()` gives the same content but reads shards lazily. `state_with(executors,
shards)` deals shards to e1, e2, ... in turn, on hosts h1, h2, ... `start` begins a handoff and
`release` completes it.

An overdue shard is one whose owner did not stop it in time. `placeable` holds the unassigned
shards, `in_flight` those in a handoff, and `incoming` those moving to an executor.
"""

from dataclasses import replace

import pytest

from coordinator.core.model.events import Event, EventKind, position_at
from coordinator.core.model.shard import Fate, Shard, ShardState
from coordinator.core.model.types import ClaimWindow, CloseCause, Executor, TargetKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    leave_for_restart,
    mark_release_overdue,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
)
from tests.core.invariants import check_namespace

# Reads.


def test_assignments_are_sorted_and_empty_for_unknown_executor() -> None:
    state = state_with(executors=2, shards=4)
    rows = namespace_of(state).assignments("e1", "e1-1")
    assert [key for key, _, _ in rows] == ["0", "2"]
    assert namespace_of(state).assignments("e1", "other") == []
    assert namespace_of(state).assignments("e9", "e9-1") == []


def test_indexes_follow_every_change() -> None:
    state = state_with(executors=2, shards=2)
    assert list(namespace_of(state).owned("e1")) == ["0"]
    start_handoff(state, "0", target="e2")
    assert (list(namespace_of(state).incoming("e2")), list(namespace_of(state).in_flight)) == (
        ["0"],
        ["0"],
    )
    acknowledge_release(state, "0")
    assert sorted(namespace_of(state).owned("e2")) == ["0", "1"]
    assert list(namespace_of(state).owned("e1")) == list(namespace_of(state).incoming("e2")) == []
    assert namespace_of(state).has_owners
    apply_ok(state, cmd.close_incarnation("e2"))
    assert not namespace_of(state).has_owners
    assert sorted(namespace_of(state).placeable) == ["0", "1"]


def test_an_executors_own_drain_or_cordon_takes_precedence_over_that_of_its_host() -> None:
    state = state_with(executors=1, shards=0)
    record = namespace_of(state).executors["e1"]
    for action in (cmd.drain("h1", TargetKind.HOST), cmd.cordon("h1", TargetKind.HOST)):
        apply_ok(state, action)
    assert namespace_of(state).drain_of(record) == namespace_of(state).drains[TargetKind.HOST, "h1"]
    assert (
        namespace_of(state).cordon_of(record) == namespace_of(state).cordons[TargetKind.HOST, "h1"]
    )
    for action in (cmd.drain("e1"), cmd.cordon("e1")):
        apply_ok(state, action)
    assert (
        namespace_of(state).drain_of(record)
        == namespace_of(state).drains[TargetKind.EXECUTOR, "e1"]
    )
    assert (
        namespace_of(state).cordon_of(record)
        == namespace_of(state).cordons[TargetKind.EXECUTOR, "e1"]
    )


def test_the_target_of_a_drain_or_cordon_covers_one_executor_or_all_on_a_host() -> None:
    state = state_with(executors=2, shards=0)
    apply_ok(state, cmd.join("e3", host="h1"))
    names = {
        target: [record.id for record in namespace_of(state).covered(target)]
        for target in (
            (TargetKind.EXECUTOR, "e2"),
            (TargetKind.EXECUTOR, "e9"),
            (TargetKind.HOST, "h1"),
        )
    }
    assert list(names.values()) == [["e2"], [], ["e1", "e3"]]


def test_overdue_shards_are_listed_by_key_for_their_owner_alone() -> None:
    state = state_with(executors=2, shards=6)
    for key in ("4", "0", "2"):
        start_handoff(state, key, target="e2")
    for key in ("4", "0"):
        mark_release_overdue(state, key)
    assert namespace_of(state).overdue_of("e1") == ["0", "4"]
    assert namespace_of(state).overdue_of("e2") == []


# Assignment revisions.


def test_only_the_executors_whose_sets_change_are_woken() -> None:
    state = state_with(executors=3, shards=3)
    before = {e: namespace_of(state).assignments_revision(e) for e in ("e1", "e2", "e3")}
    start_handoff(state, "0", target="e2")
    after = {e: namespace_of(state).assignments_revision(e) for e in ("e1", "e2", "e3")}
    assert after["e1"] > before["e1"]
    assert after["e3"] == before["e3"]


@pytest.mark.parametrize(
    "action", [cmd.pin("0", "e2"), cmd.update_profile("e1", zone="b"), cmd.drain("e1")]
)
def test_a_pin_a_profile_update_or_a_drain_does_not_by_itself_wake_the_owner(
    action: object,
) -> None:
    state = state_with(executors=2, shards=2)
    before = namespace_of(state).assignments_revision("e1")
    apply_ok(state, action)  # type: ignore[arg-type]
    assert namespace_of(state).assignments_revision("e1") == before


def test_superseded_or_closed_executor_is_woken() -> None:
    state = state_with(executors=2, shards=2)
    before = namespace_of(state).revision
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert namespace_of(state).assignments_revision("e1") > before
    before = namespace_of(state).revision
    apply_ok(state, cmd.close_incarnation("e2"))
    assert namespace_of(state).assignments_revision("e2") > before


# Restoring a snapshot.


def test_a_restore_rebuilds_indexes_and_starts_change_tracking_at_its_revision() -> None:
    state = state_with(executors=2, shards=4)
    start_handoff(state, "0", target="e2")
    apply_ok(state, cmd.pin("1", "e2"))
    twin = NamespaceState.from_image(namespace_of(state).image())
    assert check_namespace(twin) == []
    assert list(twin.in_flight) == ["0"]
    assert list(twin.pinned) == ["1"]
    assert twin.assignments_revision("e1") == namespace_of(state).revision
    # Routing deltas are available only from the restored revision on.
    assert twin.ring.floor == namespace_of(state).revision


# `check_namespace` detects states that were corrupted on purpose.


def violations_with(state: ClusterState, *shards: Shard) -> list[str]:
    """The violated invariants after these records replace the shards with the same keys."""
    image = namespace_of(state).image()
    rest = tuple(shard for shard in image.shards if shard.key not in {s.key for s in shards})
    return check_namespace(NamespaceState.from_image(replace(image, shards=(*shards, *rest))))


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
    wrong = shard_record(state, "0").replace(**changes)
    assert any(expected in message for message in violations_with(state, wrong))


def test_invariants_detect_duplicate_epoch() -> None:
    state = state_with(executors=1, shards=2)
    twice = shard_record(state, "1").replace(epoch=shard_record(state, "0").epoch)
    assert any("share an epoch" in message for message in violations_with(state, twice))


def test_invariants_detect_stale_index() -> None:
    state = state_with(executors=1, shards=1)
    namespace_of(state).placeable["9"] = None
    assert check_namespace(namespace_of(state)) == ["index placeable disagrees with the tables"]


def test_invariants_detect_invalid_executor_and_lease_bound() -> None:
    state = state_with(executors=2, shards=0)
    # Three corruptions: e1 is its own predecessor, the registered e2 is recorded as closed, and the
    # lease bound is below the policy's lease.
    namespace_of(state).executors["e1"] = replace(
        namespace_of(state).executors["e1"], predecessor="e1-1"
    )
    namespace_of(state).closed["e2", "e2-1"] = CloseCause.EXPIRED
    namespace_of(state).info = replace(namespace_of(state).info, lease_bound_s=1.0)
    assert check_namespace(namespace_of(state)) == [
        "leases of 10.0 s beyond the bound 1.0",
        "executor 'e1': waits for itself",
        "executor 'e2': registered although expired",
    ]
    assert isinstance(namespace_of(state).executors["e1"], Executor)


def test_invariants_detect_invalid_reservation() -> None:
    state = state_with(executors=2, shards=2)
    leave_for_restart(state, "e1")
    namespace = namespace_of(state)
    # Register e1 again without ending its reservation, and open a claim window.
    namespace.executors["e1"] = replace(namespace.executors["e2"], id="e1", incarnation="e1-2")
    namespace.info = replace(namespace.info, window=ClaimWindow(lease_s=10.0, epoch_floor=1))
    assert check_namespace(namespace) == [
        "shards are reserved during a claim window",
        "executor 'e1': is registered but still has a reservation",
    ]


def test_invariants_detect_invalid_event_ids() -> None:
    state = state_with(executors=2, shards=0)
    ring = namespace_of(state).events
    # Append every event a second time.
    ring.load([*ring])
    assert check_namespace(namespace_of(state)) == ["events share ids or are out of order"]
    state = state_with(executors=1, shards=0)
    late = Event(id=position_at(99), at_ms=0, kind=EventKind.EXECUTOR_JOINED)
    namespace_of(state).events.load([late])
    assert check_namespace(namespace_of(state)) == [f"event {late.id} has a future revision"]


# Large tables and views.


def test_tables_returns_the_shard_table_and_every_index_of_keys() -> None:
    state = state_with(executors=2, shards=4)
    start_handoff(state, "0", target="e2")
    keys = sorted(key for table in namespace_of(state).tables() for key in table)
    # All four keys are in the shard table and in the owner index. The moving shard 0 is also in
    # `in_flight` and in its target's `incoming`.
    assert keys == sorted("0123" + "0123" + "0" + "0")


def test_cluster_view_ignores_later_changes() -> None:
    state = state_with(executors=2, shards=4)
    before, view = state.image(), state.view()
    start_handoff(state, "0", target="e2")
    assert tuple(view.namespaces[0].shards) == before.namespaces[0].shards
    assert view.next_revision == before.next_revision
