"""`NamespaceState`: its queries, its indexes, and which changes wake an executor's long poll.

A poll wakes when the executor's `assignments_revision` rises. `image()` copies the state for a
snapshot, and `view()` gives the same content but reads shards lazily. The index `in_flight` holds
the shards in a handoff, and `incoming` those moving to an executor. A release is overdue if the
owner did not stop the shard in time.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn, and e1 runs on host
h1.
"""

from collections import Counter

import pytest

from coordinator.core.commands import Command
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    mark_release_overdue,
    namespace_of,
    start_handoff,
    state_with,
    unassigned_keys,
)
from tests.core.invariants import namespace_violations

# Reads.


def test_assignments_are_sorted_and_empty_for_unknown_executor() -> None:
    state = state_with(executors=2, shards=4)
    namespace = namespace_of(state)
    rows = namespace.assignments("e1", "e1-1")
    assert [key for key, _, _ in rows] == ["0", "2"]
    assert namespace.assignments("e1", "other") == []
    assert namespace.assignments("e9", "e9-1") == []


def test_indexes_follow_every_change() -> None:
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    assert list(namespace.owned("e1")) == ["0"]
    start_handoff(state, "0", target="e2")
    assert (list(namespace.incoming("e2")), list(namespace.in_flight)) == (["0"], ["0"])
    acknowledge_release(state, "0")
    assert sorted(namespace.owned("e2")) == ["0", "1"]
    assert list(namespace.owned("e1")) == list(namespace.incoming("e2")) == []
    assert namespace.has_owners
    apply_ok(state, cmd.close_incarnation("e2"))
    assert not namespace.has_owners
    assert unassigned_keys(state) == ["0", "1"]


def test_an_executors_own_drain_or_cordon_takes_precedence_over_that_of_its_host() -> None:
    state = state_with(executors=1, shards=0)
    namespace = namespace_of(state)
    record = namespace.executors["e1"]
    for action in (cmd.drain("h1", TargetKind.HOST), cmd.cordon("h1", TargetKind.HOST)):
        apply_ok(state, action)
    assert namespace.drain_of(record) == namespace.drains[TargetKind.HOST, "h1"]
    assert namespace.cordon_of(record) == namespace.cordons[TargetKind.HOST, "h1"]
    for action in (cmd.drain("e1"), cmd.cordon("e1")):
        apply_ok(state, action)
    assert namespace.drain_of(record) == namespace.drains[TargetKind.EXECUTOR, "e1"]
    assert namespace.cordon_of(record) == namespace.cordons[TargetKind.EXECUTOR, "e1"]


def test_the_target_of_a_drain_or_cordon_covers_one_executor_or_all_on_a_host() -> None:
    state = state_with(executors=2, shards=0)
    apply_ok(state, cmd.join("e3", host="h1"))

    def covered_names(kind: TargetKind, target: str) -> list[str]:
        return [record.id for record in namespace_of(state).covered((kind, target))]

    assert covered_names(TargetKind.EXECUTOR, "e2") == ["e2"]
    assert covered_names(TargetKind.EXECUTOR, "e9") == []
    assert covered_names(TargetKind.HOST, "h1") == ["e1", "e3"]


def test_overdue_shards_are_listed_in_key_order_and_only_for_their_owner() -> None:
    state = state_with(executors=2, shards=6)
    for key in ("4", "0", "2"):
        start_handoff(state, key, target="e2")
    for key in ("4", "0"):
        mark_release_overdue(state, key)
    assert namespace_of(state).overdue_of("e1") == ["0", "4"]
    assert namespace_of(state).overdue_of("e2") == []


# Assignment revisions.


def test_a_handoff_wakes_the_owner_but_no_uninvolved_executor() -> None:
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
    action: Command,
) -> None:
    state = state_with(executors=2, shards=2)
    before = namespace_of(state).assignments_revision("e1")
    apply_ok(state, action)
    assert namespace_of(state).assignments_revision("e1") == before


def test_superseded_or_closed_executor_is_woken() -> None:
    state = state_with(executors=2, shards=2)
    namespace = namespace_of(state)
    before = namespace.revision
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert namespace.assignments_revision("e1") > before
    before = namespace.revision
    apply_ok(state, cmd.close_incarnation("e2"))
    assert namespace.assignments_revision("e2") > before


# Restoring a snapshot.


def test_a_restore_rebuilds_indexes_and_starts_change_tracking_at_its_revision() -> None:
    state = state_with(executors=2, shards=4)
    namespace = namespace_of(state)
    start_handoff(state, "0", target="e2")
    apply_ok(state, cmd.pin("1", "e2"))
    restored = NamespaceState.from_image(namespace.image())
    assert namespace_violations(restored) == []
    assert list(restored.in_flight) == ["0"]
    assert list(restored.pinned) == ["1"]
    assert restored.assignments_revision("e1") == namespace.revision
    # Routing deltas are available only from the restored revision on.
    assert restored.ring.floor == namespace.revision


# Large tables and views.


def test_tables_returns_the_shard_table_and_every_index_of_keys() -> None:
    """`tables()` lists what may be large, so that it can be freed in slices."""
    state = state_with(executors=2, shards=4)
    start_handoff(state, "0", target="e2")
    keys = [key for table in namespace_of(state).tables() for key in table]
    # All four keys are in the shard table and in the owner index. The moving shard 0 is also in
    # `in_flight` and in its target's `incoming`.
    assert Counter(keys) == {"0": 4, "1": 2, "2": 2, "3": 2}


def test_cluster_view_ignores_later_changes() -> None:
    state = state_with(executors=2, shards=4)
    before, view = state.image(), state.view()
    start_handoff(state, "0", target="e2")
    assert tuple(view.namespaces[0].shards) == before.namespaces[0].shards
    assert view.next_revision == before.next_revision
