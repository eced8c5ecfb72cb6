"""A dead incarnation's shards are reassigned in batches, so that no command takes long.

The command that closes or supersedes the incarnation handles the first batch, and each
`ContinueRemoval` the next. Meanwhile the executor's record has `ending` set. In a removal the
shards go to other executors or become unassigned (`placeable`); in a transfer they go to the
executor's next incarnation. Batches here have two shards, so e1's seven shards take four.

`close` removes an incarnation, and takes (shard, new owner) pairs. Incarnations of e1 are named
e1-1, e1-2 and so on; a new one inherits at once if it joins with its predecessor known to be
`dead`. `held` gives an incarnation's assignments. `controller.step` returns the leader's next
commands.
"""

import pytest

from coordinator.core.commands import (
    Applied,
    CloseIncarnation,
    Command,
    ContinueRemoval,
    Reason,
    Refused,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import CloseCause, Placement
from coordinator.core.rules import removal
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.heartbeat import RequiredAction
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    duties_by_key,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    owners_by_key,
    start_handoff,
    state_with,
)
from tests.core.command_builders import AT_MS, NS
from tests.core.heartbeats import build_heartbeat
from tests.core.invariants import invariant_violations
from tests.core.random_histories import (
    HISTORY_COUNT,
    find_double_owner,
    history_start_state,
    random_commands,
)

SHARDS = 7
NOW = 1000.0


@pytest.fixture(autouse=True)
def _batches_of_two_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "BATCH_SHARDS", 2)


def state_with_all_shards_on_e1() -> ClusterState:
    """Two executors, of which e1 owns all shards."""
    state = state_with(executors=1, shards=SHARDS)
    apply_ok(state, cmd.join("e2"))
    return state


def continue_removal(
    state: ClusterState, *placements: tuple[str, str], executor: str = "e1"
) -> Applied:
    """Apply the next batch. Each placement is a shard key and its new owner."""
    record = namespace_of(state).executors[executor]
    return apply_ok(
        state,
        ContinueRemoval(
            namespace=NS,
            executor=executor,
            incarnation=record.incarnation,
            placements=tuple(Placement(*pair) for pair in placements),
            at_ms=AT_MS + 5,
        ),
    )


def finish_removal(state: ClusterState, executor: str = "e1") -> int:
    """Apply the remaining batches, and return how many there were."""
    steps = 0
    while (record := namespace_of(state).executors.get(executor)) is not None and record.ending:
        continue_removal(state)
        assert invariant_violations(state) == []
        steps += 1
    return steps


def test_large_loss_is_processed_in_batches() -> None:
    state = state_with_all_shards_on_e1()
    # Shards are taken in key order. The first batch places shard 0 and unassigns shard 1.
    first = apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert first.count == 2
    assert owners_by_key(state)["0"] == "e2"
    assert owners_by_key(state)["1"] is None
    # The record stays until the last batch, marked as evicted so that it cannot act.
    assert namespace_of(state).executors["e1"].evicted
    assert continue_removal(state, ("2", "e2")).count == 2
    assert owners_by_key(state)["2"] == "e2"
    # Two more batches remain. All shards but the two placed ones end unassigned.
    assert finish_removal(state) == 2
    assert "e1" not in namespace_of(state).executors
    assert len(namespace_of(state).placeable) == SHARDS - 2


def test_remaining_shards_are_neither_assigned_nor_renewed() -> None:
    state = state_with_all_shards_on_e1()
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    command = cmd.close_incarnation("e1")
    controller.record_outcome(command, state.apply(command), state, NOW)
    assert duties_by_key(state, "e1") == {}
    outcome = soft.validate_heartbeat(namespace_of(state), build_heartbeat("e1", sequence=2))
    assert isinstance(outcome, Refused)
    assert outcome.cause is CloseCause.EXPIRED
    # The removal in progress does not make a close of another incarnation acceptable.
    assert (
        expect_refusal(state, cmd.close_incarnation("e1", incarnation="other")).reason
        is Reason.CONFLICT
    )


def test_a_new_leader_continues_a_removal_at_once() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1"))
    controller = Controller(state, NOW)  # the next leader
    soft = controller.soft_state(namespace_of(state), NOW)
    # Keep balancing out of the test.
    soft.balancer.next_pass_at = NOW + 1e6
    sent: list[type[Command]] = []
    while commands := controller.step(state, NOW, AT_MS).commands:
        for command in commands:
            outcome = state.apply(command)
            assert isinstance(outcome, Applied)
            # No batch handles more than two shards.
            assert outcome.count <= 2 or not isinstance(command, ContinueRemoval)
            controller.record_outcome(command, outcome, state, NOW)
            sent.append(type(command))
    assert sent.count(ContinueRemoval) == 3
    assert set(owners_by_key(state).values()) == {"e2"}


def test_leader_places_each_batch() -> None:
    state = state_with_all_shards_on_e1()
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    # Only e2 renews its lease. That of e1 has expired by NOW + 10.2.
    assert soft.record_heartbeat(namespace_of(state), build_heartbeat("e2", received_at=NOW + 10))
    sent: list[Command] = []
    while commands := controller.step(state, NOW + 10.2, AT_MS).commands:
        for command in commands:
            controller.record_outcome(command, state.apply(command), state, NOW + 10.2)
            sent.append(command)
    parts = [command for command in sent if isinstance(command, CloseIncarnation | ContinueRemoval)]
    assert [type(command) for command in sent] == [CloseIncarnation, *[ContinueRemoval] * 3]
    assert [len(part.placements) for part in parts] == [2, 2, 2, 1]
    assert soft.stats.expirations_total == 1
    assert set(owners_by_key(state).values()) == {"e2"}


def test_successor_gets_no_assignments_before_last_batch() -> None:
    state = state_with_all_shards_on_e1()
    before = {key: shard.epoch for key, shard in namespace_of(state).shards.items()}
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}
    while namespace_of(state).executors["e1"].ending is not None:
        assert duties_by_key(state, "e1", incarnation="e1-2") == {}
        continue_removal(state)
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS
    assert all(shard.epoch > before[key] for key, shard in namespace_of(state).shards.items())
    events = [
        event for event in namespace_of(state).events if event.kind is EventKind.SHARDS_INHERITED
    ]
    assert [event.count for event in events] == [SHARDS]


def test_leader_continues_transfer_without_placements() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    controller = Controller(state, NOW)
    controller.soft_state(namespace_of(state), NOW).balancer.next_pass_at = NOW + 1e6
    while commands := controller.step(state, NOW, AT_MS).commands:
        for command in commands:
            assert isinstance(command, ContinueRemoval)
            assert command.placements == ()
            controller.record_outcome(command, apply_ok(state, command), state, NOW)
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS


def test_expired_predecessor_is_transferred_in_batches() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, cmd.inherit_shards("e1", predecessor="e1-1"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    apply_ok(state, cmd.inherit_shards("e1", predecessor="e1-1"))  # proposed twice
    # Each of the two commands handled a batch, so two of the four remain.
    assert finish_removal(state) == 2
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS


def test_join_during_removal_inherits_remaining_shards() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2"), ("1", "e2")]))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    finish_removal(state)
    # The first batch had already given two shards to e2.
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS - 2
    assert owners_by_key(state)["0"] == "e2"


def test_join_during_transfer_inherits_all_shards() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-3"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    finish_removal(state)
    assert len(duties_by_key(state, "e1", incarnation="e1-3")) == SHARDS
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}


def test_eviction_during_transfer_frees_all_shards() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    continue_removal(state)
    apply_ok(state, cmd.evict("e1"))
    finish_removal(state)
    assert "e1" not in namespace_of(state).executors
    assert len(namespace_of(state).placeable) == SHARDS


def test_second_close_continues_removal() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1"))
    apply_ok(state, cmd.evict("e1"))
    assert apply_ok(state, cmd.close_incarnation("e1", cause=CloseCause.EVICTED)).count == 2
    finish_removal(state)
    assert len(namespace_of(state).placeable) == SHARDS


def test_crash_strikes_all_batches_equally() -> None:
    state = state_with_all_shards_on_e1()
    # A crash adds a strike to each shard, which marks it as a possible cause. With `withhold_at=1`,
    # one strike is enough for the placement of shard 2 to be ignored.
    command = cmd.close_incarnation("e1")
    apply_ok(
        state,
        CloseIncarnation(
            **{
                **{f: getattr(command, f) for f in command.__dataclass_fields__},
                "is_crash": True,
                "withhold_at": 1,
            }
        ),
    )
    continue_removal(state, ("2", "e2"))
    finish_removal(state)
    # Every shard has the same single strike.
    strikes = {shard.strikes for shard in namespace_of(state).shards.values()}
    assert len(strikes) == 1
    assert len(strikes.pop()) == 1
    assert len(namespace_of(state).placeable) == SHARDS  # All are withheld for the leader to place.


def test_later_batches_complete_handoffs_and_parks() -> None:
    state = state_with_all_shards_on_e1()
    start_handoff(state, "5", target="e2")
    apply_ok(state, cmd.park("6"))
    apply_ok(state, cmd.close_incarnation("e1"))
    finish_removal(state)
    assert owners_by_key(state)["5"] == "e2"
    assert namespace_of(state).shards["6"].state is ShardState.PARKED


def test_reservation_is_not_batched() -> None:
    """Without `is_batched`, one command reserves all shards and one join returns them."""
    state = state_with_all_shards_on_e1()
    leave_for_restart(state, "e1")
    assert "e1" not in namespace_of(state).executors
    assert len(namespace_of(state).reserved("e1")) == SHARDS
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS


def test_continue_without_removal_is_refused() -> None:
    state = state_with_all_shards_on_e1()
    command = ContinueRemoval(
        namespace=NS, executor="e1", incarnation="e1-1", placements=(), at_ms=AT_MS
    )
    assert expect_refusal(state, command).reason is Reason.CONFLICT
    # Without a removal, the executor's heartbeats are not made to wait either.
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    assert (
        soft.validate_heartbeat(namespace_of(state), build_heartbeat("e1"))
        is not RequiredAction.WAIT
    )


# Random command sequences.


def test_invariants_hold_with_small_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(removal, "BATCH_SHARDS", 1)
    steps_with_removal = 0
    for seed in range(HISTORY_COUNT):
        state = history_start_state()
        for command in random_commands(seed, state):
            state.apply(command)
            assert invariant_violations(state) == [], (seed, command)
            steps_with_removal += any(
                executor.ending for executor in namespace_of(state).executors.values()
            )
    # The histories must often have a removal in progress.
    assert steps_with_removal > HISTORY_COUNT


def test_ownership_is_exclusive_with_small_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(removal, "BATCH_SHARDS", 1)
    # `find_double_owner` runs one random history and describes any shard that had two owners.
    assert [
        violation for seed in range(2 * HISTORY_COUNT) if (violation := find_double_owner(seed))
    ] == []
