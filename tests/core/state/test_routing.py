"""The routing tables and deltas that routers receive.

`changes_after(namespace, revision)` returns the changes since a revision, or the whole table
(`is_snapshot`) for None or a revision that it cannot serve. `owners` maps keys to (executor,
epoch), `moving` maps them to handoff targets, `removed` lists the keys that have no route any more,
and `executors` holds the records that a router needs.

`state_with` gives the shards "0", "1", … to the executors e1, e2, … in turn, and e1 runs on host
h1.
"""

import pytest

from coordinator.core.model.types import CloseCause, NamespaceKind, TargetKind
from coordinator.core.state.changes import ChangeRing, RouteChange
from coordinator.core.state.routing import DeltaSlices, changes_after, is_routable, snapshot_slices
from tests.core import command_builders as cmd
from tests.core.builders import (
    WARMUP_POLICY,
    acknowledge_release,
    apply_ok,
    epoch_of,
    namespace_of,
    shard_record,
    start_handoff,
    state_with,
)
from tests.core.command_builders import DEFAULT_POLICY


def test_the_whole_table_names_every_owner_with_its_epoch_and_every_executor() -> None:
    state = state_with(executors=2, shards=3)
    table = changes_after(namespace_of(state), None)
    assert table.is_snapshot
    assert table.revision == namespace_of(state).revision
    assert table.owners == {
        "0": ("e1", epoch_of(state, "0")),
        "1": ("e2", epoch_of(state, "1")),
        "2": ("e1", epoch_of(state, "2")),
    }
    assert list(table.executors) == ["e1", "e2"]
    assert (table.moving, table.parked, table.removed) == ({}, {}, [])


def test_a_router_that_is_up_to_date_gets_an_empty_delta() -> None:
    state = state_with(executors=1, shards=1)
    delta = changes_after(namespace_of(state), namespace_of(state).revision)
    assert not delta.is_snapshot
    assert (delta.owners, delta.executors, delta.removed) == ({}, {}, [])


@pytest.mark.parametrize("shift", [-10_000, 1])
def test_a_router_too_far_behind_or_ahead_gets_the_whole_table(shift: int) -> None:
    state = state_with(executors=1, shards=1)
    assert changes_after(namespace_of(state), namespace_of(state).revision + shift).is_snapshot


@pytest.mark.parametrize("warmup", [True, False])
def test_handoff_lists_owner_and_target(*, warmup: bool) -> None:
    state = state_with(executors=2, shards=2, policy=WARMUP_POLICY if warmup else DEFAULT_POLICY)
    revision = namespace_of(state).revision
    start_handoff(state, "0", target="e2")
    delta = changes_after(namespace_of(state), revision)
    assert delta.owners == {"0": ("e1", epoch_of(state, "0"))}
    assert delta.moving == {"0": "e2"}
    assert list(delta.executors) == ["e1", "e2"]


def test_delta_contains_only_moved_shard() -> None:
    state = state_with(executors=2, shards=4)
    start_handoff(state, "0", target="e2")
    revision = namespace_of(state).revision
    acknowledge_release(state, "0")
    delta = changes_after(namespace_of(state), revision)
    assert delta.owners == {"0": ("e2", epoch_of(state, "0"))}
    assert delta.moving == {}


def test_park_is_visible_immediately() -> None:
    state = state_with(executors=1, shards=1)
    namespace = namespace_of(state)
    revision = namespace.revision
    apply_ok(state, cmd.park("0"))
    assert changes_after(namespace, revision).parked == {"0": "operator"}
    acknowledge_release(state, "0")
    assert changes_after(namespace, None).parked == {"0": "operator"}
    revision = namespace.revision
    apply_ok(state, cmd.unpark("0"))
    delta = changes_after(namespace, revision)
    # The shard is no longer parked, and has no owner yet.
    assert (delta.parked, delta.removed) == ({}, ["0"])


def test_retirement_is_visible_immediately() -> None:
    state = state_with(executors=1, shards=1, kind=NamespaceKind.OPEN)
    namespace = namespace_of(state)
    revision = namespace.revision
    assert is_routable(shard_record(state, "0"))
    apply_ok(state, cmd.retire("0"))
    assert not is_routable(shard_record(state, "0"))
    assert changes_after(namespace, revision).removed == ["0"]
    acknowledge_release(state, "0")
    assert changes_after(namespace, revision).removed == ["0"]
    # A whole table simply omits the shard.
    assert changes_after(namespace, None).removed == []


def test_only_deltas_list_unowned_shards() -> None:
    state = state_with(executors=1, shards=2)
    namespace = namespace_of(state)
    revision = namespace.revision
    apply_ok(state, cmd.close_incarnation("e1"))
    delta = changes_after(namespace, revision)
    assert delta.removed == ["0", "1"]
    assert delta.executors == {}
    assert changes_after(namespace, None).removed == []


def test_host_action_updates_all_its_executors() -> None:
    state = state_with(executors=2, shards=2)
    for action in (cmd.cordon("h1", TargetKind.HOST), cmd.drain("h1", TargetKind.HOST)):
        revision = namespace_of(state).revision
        apply_ok(state, action)
        assert list(changes_after(namespace_of(state), revision).executors) == ["e1"]


def test_a_table_that_is_sent_in_slices_ignores_later_changes() -> None:
    state = state_with(executors=2, shards=10)
    full = changes_after(namespace_of(state), None)
    # `snapshot_slices` yields the whole table in parts. The park comes before any part is read.
    slices = snapshot_slices(namespace_of(state), size=4)
    apply_ok(state, cmd.park("3"))
    owner_slices = [rows.owners for rows in slices]
    assert [len(chunk) for chunk in owner_slices] == [4, 4, 2]
    assert owner_slices[0] | owner_slices[1] | owner_slices[2] == full.owners


# `ChangeRing` logs the shard keys and executors that each revision changed. Its `floor` is the
# oldest revision from which `since` can return the changed (keys, executors).


def test_ring_returns_later_names_sorted_and_unique() -> None:
    ring = ChangeRing(floor=0)
    ring.add(1, shards=["b", "a"], executors=["e2"])
    ring.add(2, shards=["b"], executors=["e1", "e2"])
    assert ring.since(0) == (["a", "b"], ["e1", "e2"])
    assert ring.since(1) == (["b"], ["e1", "e2"])
    assert ring.since(2) == ([], [])


def test_full_ring_raises_its_floor() -> None:
    ring = ChangeRing(floor=0, names_max=6)
    for revision in range(1, 6):
        ring.add(revision, shards=["a"], executors=[])
    # Each revision counts as its names plus one, so only revisions 3 to 5 fit.
    assert ring.floor == 2
    assert ring.since(1) is None
    assert ring.since(2) == (["a"], [])


def test_one_change_larger_than_the_ring_leaves_it_empty_and_consistent() -> None:
    ring = ChangeRing(floor=0, names_max=3)
    ring.add(1, shards=["a", "b", "c", "d"], executors=[])
    assert ring.floor == 1
    assert ring.since(0) is None
    assert ring.since(1) == ([], [])
    ring.add(2, shards=["e"], executors=[])
    assert ring.since(1) == (["e"], [])


def test_first_owners_and_ends_are_minor_changes_and_a_declaration_is_none():
    state = state_with(executors=2, shards=1, kind=NamespaceKind.OPEN)
    namespace = namespace_of(state)

    def change_by(command):
        apply_ok(state, command)
        ring = namespace.ring
        if ring.urgent_revision == namespace.revision:
            return RouteChange.URGENT
        return RouteChange.MINOR if ring.revision == namespace.revision else RouteChange.NONE

    assert change_by(cmd.declare_shards("new", "ends")) is RouteChange.NONE
    assert change_by(cmd.assign_shards(("new", "e1"), ("ends", "e1"))) is RouteChange.MINOR
    assert change_by(cmd.pin("new", "e1")) is RouteChange.NONE
    assert change_by(cmd.retire("ends")) is RouteChange.MINOR
    assert change_by(cmd.move_shard("0", "e2")) is RouteChange.URGENT
    assert change_by(cmd.cordon("e2")) is RouteChange.URGENT
    assert change_by(cmd.park("new")) is RouteChange.URGENT
    assert change_by(cmd.declare_shards("never-owned")) is RouteChange.NONE
    assert change_by(cmd.park("never-owned")) is RouteChange.URGENT
    assert change_by(cmd.unpark("never-owned")) is RouteChange.URGENT


def test_reassigned_executors_are_known_back_to_the_last_removal():
    state = state_with(executors=3, shards=3)
    namespace = namespace_of(state)
    revision = namespace.revision
    start_handoff(state, "0", target="e2")
    assert sorted(namespace.reassigned_since(revision)) == ["e1", "e2"]
    apply_ok(state, cmd.close_incarnation("e3"))
    assert namespace.reassigned_since(revision) is None
    assert namespace.reassigned_since(namespace.revision) == []


def test_the_ring_knows_the_size_of_a_delta_after_it_has_dropped_entries() -> None:
    ring = ChangeRing(0, names_max=9)
    for revision in (2, 4, 6):
        ring.add(revision, ["a", "b"], ["e1"])
    assert ring.floor == 2
    assert [ring.size_since(revision) for revision in range(2, 7)] == [8, 8, 4, 4, 0]


def test_a_sliced_delta_lists_each_key_once_and_ignores_later_changes() -> None:
    state = state_with(executors=2, shards=4)
    namespace = namespace_of(state)
    start_handoff(state, "0", target="e2")
    expected = changes_after(namespace, namespace.ring.floor).owners
    slices = DeltaSlices(namespace, namespace.ring.entries_since(namespace.ring.floor), size=2)
    apply_ok(state, cmd.close_incarnation("e1"))
    assert len(expected) == 4
    assert sorted(row for rows in slices for row in rows.owners.items()) == sorted(expected.items())


@pytest.mark.parametrize("cause", [CloseCause.LEFT, CloseCause.EXPIRED, CloseCause.EVICTED])
def test_a_departed_executors_address_is_remembered_unless_it_was_evicted(cause) -> None:
    state = state_with(executors=2, shards=2)
    address = namespace_of(state).executors["e1"].profile.address
    apply_ok(state, cmd.close_incarnation("e1", cause=cause))
    expected = [] if cause is CloseCause.EVICTED else [("e1", address)]
    assert [*namespace_of(state).departed] == expected
