"""A large reservation takes several commands, and anything can happen between them.

With the limits patched below, a reservation of more than 4 shards is made, and later returned, in
batches of `BATCH_SHARDS`. `SettleReserved` is the command for one such batch, and an outcome's
`count` is the number of shards that it changed.

`state_with` assigns the shards "0", "1", ... to the executors e1, e2, ... in turn. The incarnations
of e1 are e1-1, e1-2 and so on. `placeable` holds the unassigned shards.

The keys of `duties_by_key` are the shards that are assigned to an incarnation.
"""

import pytest

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.types import CloseCause
from coordinator.core.ownership.decisions import membership
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.rules import removal
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    duties_by_key,
    epoch_of,
    expect_refusal,
    namespace_of,
    owners_by_key,
    state_with,
)
from tests.core.command_builders import AT_MS, NS

BATCH_SHARDS = 2
STEPS_TO_FINISH = 20
"""More controller steps than all the batches need."""
E1_KEYS = {str(number) for number in range(0, 24, 2)}


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(removal, "BATCH_SHARDS", BATCH_SHARDS)
    monkeypatch.setattr(membership, "PLANNED_MAX", 4)  # shards per controller step
    monkeypatch.setattr(membership, "UNBATCHED_MAX", 4)  # the largest unbatched reservation


def state_after_e1_left(*, shards=24, pins=None):
    """e1, which owned the even keys, has just left for an announced restart. e2 owns the rest."""
    state = state_with(executors=2, shards=shards)
    for key, executor in (pins or {}).items():
        apply_ok(state, cmd.pin(key, executor))
    apply_ok(state, cmd.announce_leaving("e1", back_within_s=30))
    namespace = namespace_of(state)
    soft = Controller(state, now=0.0).soft_state(namespace, now=0.0)
    fleet, record = build_fleet(namespace, soft, now=0.0), namespace.executors["e1"]
    command = membership.close_command(
        namespace, soft, fleet, record, cause=CloseCause.LEFT, now=0.0, at_ms=0
    )
    apply_ok(state, command)
    return state


def state_after_steps(state, steps):
    """The state after controller steps, each under a new leader that starts from a snapshot."""
    for _ in range(steps):
        state = ClusterState.from_image(state.image())
        for command in Controller(state, 0.0).step(state, 0.0, AT_MS).commands:
            outcome = apply_ok(state, command)
            # Only an ordinary placement may exceed the batch size.
            assert outcome.count <= BATCH_SHARDS or isinstance(command, commands.AssignShards)
    return state


def state_after_all_batches(state):
    return state_after_steps(state, STEPS_TO_FINISH)


def test_only_a_large_reservation_is_batched():
    small = state_after_e1_left(shards=8)
    assert not namespace_of(small).reservations["e1"].is_batched
    state = state_after_e1_left()
    assert namespace_of(state).reserved_count == BATCH_SHARDS  # only the first batch
    state = state_after_all_batches(state)
    assert namespace_of(state).reserved("e1").keys() == E1_KEYS
    assert "e1" not in namespace_of(state).executors
    # A late batch is refused once the reservation is complete.
    expect_refusal(
        state, commands.SettleReserved(namespace=NS, executor="e1", keys=("0",), at_ms=0)
    )


@pytest.mark.parametrize("steps", range(4))
def test_the_next_incarnation_gets_every_shard_whenever_it_joins(steps):
    state = state_after_steps(state_after_e1_left(), steps)
    first_new_epoch = state.next_epoch
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    # Each returned shard takes one epoch, and the join itself returns at most one batch.
    assert state.next_epoch <= first_new_epoch + BATCH_SHARDS
    state = state_after_all_batches(state)
    assert duties_by_key(state, "e1", incarnation="e1-2").keys() == E1_KEYS
    assert min(epoch_of(state, key) for key in E1_KEYS) >= first_new_epoch


@pytest.mark.parametrize("steps", range(4))
@pytest.mark.parametrize("command", [cmd.evict("e1"), cmd.drain("e1"), cmd.end_reservation("e1")])
def test_cancelling_the_reservation_reassigns_every_shard(steps, command):
    state = state_after_steps(state_after_e1_left(), steps)
    apply_ok(state, command)
    assert not namespace_of(state).placeable  # the command itself frees no shard
    assert set(owners_by_key(state_after_all_batches(state)).values()) == {"e2"}


def test_parked_shards_and_shards_pinned_elsewhere_are_not_returned():
    state = state_after_all_batches(state_after_e1_left(pins={"8": "e2", "6": "e1"}))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, cmd.park("4"))
    # "4" is parked, "8" is pinned to e2, and "none" does not exist. "6" is pinned to e1 itself.
    late = commands.SettleReserved(namespace=NS, executor="e1", keys=("4", "8", "none"), at_ms=0)
    assert apply_ok(state, late).count == 0
    returned = duties_by_key(state_after_all_batches(state), "e1", incarnation="e1-2")
    assert returned.keys() == E1_KEYS - {"4", "8"}


def test_nothing_is_returned_during_a_claim_window():
    state = state_after_all_batches(state_after_e1_left())
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    open_claim_window = commands.ForceNewCluster(
        cluster_id="new", former_id="cluster", epoch_base=1, at_ms=0
    )
    apply_ok(state, open_claim_window)
    assert set(namespace_of(state_after_all_batches(state)).placeable) == E1_KEYS  # all unassigned
