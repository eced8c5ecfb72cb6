"""A dead incarnation's shards are reassigned in batches, so that no command takes long.

The command that closes or supersedes the incarnation handles the first batch, and each
`ContinueRemoval` the next. Meanwhile the executor's record has `ending` set. In a removal the
shards go to other executors or become unassigned; in a transfer they go to the executor's next
incarnation. Batches here have two shards, so e1's seven shards take four.

Incarnations of e1 are named e1-1, e1-2 and so on. A new one starts to inherit at once if it knows
that its predecessor is dead. An outcome's `count` is the number of shards in the batch.

`duties_by_key` returns what an incarnation is told to do with each shard, such as "run".
"""

from collections.abc import Iterable
from dataclasses import replace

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
from coordinator.core.model.types import CloseCause
from coordinator.core.rules import removal
from coordinator.core.state_machine import ClusterState
from coordinator.core.tracking.intake import record_heartbeat, validate_heartbeat
from tests.core import command_builders as cmd
from tests.core.builders import (
    apply_ok,
    duties_by_key,
    expect_refusal,
    leave_for_restart,
    namespace_of,
    owners_by_key,
    shard_record,
    start_handoff,
    state_with,
    unassigned_keys,
)
from tests.core.command_builders import AT_MS
from tests.core.heartbeats import build_heartbeat
from tests.core.invariants import invariant_violations
from tests.core.random_histories import (
    HISTORY_COUNT,
    assert_history_has_no_double_owner,
    history_start_state,
    random_commands,
)

SHARDS = 7
NOW = 1000.0
FAR_FUTURE = NOW + 1e6


@pytest.fixture(autouse=True)
def _batches_of_two_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "BATCH_SHARDS", 2)


def state_with_all_shards_on_e1() -> ClusterState:
    """Two executors, of which e1 owns all shards."""
    state = state_with(executors=1, shards=SHARDS)
    apply_ok(state, cmd.join("e2"))
    return state


def apply_next_batch(state: ClusterState, *, new_owners: Iterable[tuple[str, str]] = ()) -> Applied:
    incarnation = namespace_of(state).executors["e1"].incarnation
    # The time differs from that of the first batch, so that a test notices which one is recorded.
    command = cmd.continue_removal(
        "e1", incarnation=incarnation, new_owners=new_owners, at_ms=AT_MS + 5
    )
    return apply_ok(state, command)


def apply_remaining_batches(state: ClusterState) -> int:
    """Finish the removal or transfer of e1's shards, and return the number of batches applied."""
    executors = namespace_of(state).executors
    batches = 0
    while "e1" in executors and executors["e1"].ending:
        apply_next_batch(state)
        batches += 1
    return batches


def run_leader(
    controller: Controller, state: ClusterState, now: float
) -> list[tuple[Command, Applied]]:
    """Apply the leader's commands until it has none left. Return each with its outcome."""
    applied = []
    while step_commands := controller.step(state, now, AT_MS).commands:
        for command in step_commands:
            outcome = apply_ok(state, command)
            controller.record_outcome(command, outcome, state, now)
            applied.append((command, outcome))
    return applied


def new_leader_without_balancing(state: ClusterState) -> Controller:
    controller = Controller(state, NOW)
    controller.soft_state(namespace_of(state), NOW).balancer.next_pass_at = FAR_FUTURE
    return controller


def test_large_loss_is_processed_in_batches() -> None:
    state = state_with_all_shards_on_e1()
    # Shards are taken in key order. The first batch places shard 0 and unassigns shard 1.
    first = apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2")]))
    assert first.count == 2
    assert owners_by_key(state)["0"] == "e2"
    assert owners_by_key(state)["1"] is None
    # The record stays until the last batch, marked as evicted so that it cannot act.
    assert namespace_of(state).executors["e1"].evicted
    assert apply_next_batch(state, new_owners=[("2", "e2")]).count == 2
    assert owners_by_key(state)["2"] == "e2"
    # Two more batches remain. All shards but the two placed ones end unassigned.
    assert apply_remaining_batches(state) == 2
    assert "e1" not in namespace_of(state).executors
    assert len(unassigned_keys(state)) == SHARDS - 2


def test_a_closed_incarnation_gets_no_assignments_or_lease_between_batches() -> None:
    state = state_with_all_shards_on_e1()
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    command = cmd.close_incarnation("e1")
    controller.record_outcome(command, state.apply(command), state, NOW)
    assert duties_by_key(state, "e1") == {}
    outcome = validate_heartbeat(namespace_of(state), soft, build_heartbeat("e1", sequence=2))
    assert isinstance(outcome, Refused)
    assert outcome.cause is CloseCause.EXPIRED


def test_another_incarnation_cannot_be_closed_during_a_removal() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1"))
    refusal = expect_refusal(state, cmd.close_incarnation("e1", incarnation="other"))
    assert refusal.reason is Reason.CONFLICT


def test_a_new_leader_continues_a_removal_at_once() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1"))
    applied = run_leader(new_leader_without_balancing(state), state, NOW)
    batch_sizes = [
        outcome.count for command, outcome in applied if isinstance(command, ContinueRemoval)
    ]
    assert batch_sizes == [2, 2, 1]
    assert set(owners_by_key(state).values()) == {"e2"}


def test_leader_places_each_batch() -> None:
    state = state_with_all_shards_on_e1()
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    # Only e2 renews its lease. The 10 s lease of e1 has expired by NOW + 10.2.
    assert record_heartbeat(namespace_of(state), soft, build_heartbeat("e2", received_at=NOW + 10))
    batches = [command for command, _ in run_leader(controller, state, now=NOW + 10.2)]
    assert [type(command) for command in batches] == [CloseIncarnation] + [ContinueRemoval] * 3
    assert [len(command.placements) for command in batches] == [2, 2, 2, 1]
    assert soft.stats.expirations_total == 1
    assert set(owners_by_key(state).values()) == {"e2"}


def test_successor_gets_no_assignments_before_last_batch() -> None:
    state = state_with_all_shards_on_e1()
    namespace = namespace_of(state)
    before = {key: shard.epoch for key, shard in namespace.shards.items()}
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}
    while namespace.executors["e1"].ending is not None:
        assert duties_by_key(state, "e1", incarnation="e1-2") == {}
        apply_next_batch(state)
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS
    assert all(shard.epoch > before[key] for key, shard in namespace.shards.items())
    events = [event for event in namespace.events if event.kind is EventKind.SHARDS_INHERITED]
    assert [event.count for event in events] == [SHARDS]


def test_leader_continues_transfer_without_placements() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    for command, _ in run_leader(new_leader_without_balancing(state), state, NOW):
        assert isinstance(command, ContinueRemoval)
        assert command.placements == ()
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS


def test_expired_predecessor_is_transferred_in_batches() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_ok(state, cmd.inherit_shards("e1", predecessor="e1-1"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    apply_ok(state, cmd.inherit_shards("e1", predecessor="e1-1"))  # proposed twice
    # Each of the two commands handled a batch, so two of the four remain.
    assert apply_remaining_batches(state) == 2
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS


def test_join_during_removal_inherits_remaining_shards() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1", new_owners=[("0", "e2"), ("1", "e2")]))
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    apply_remaining_batches(state)
    # The first batch had already given two shards to e2.
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS - 2
    assert owners_by_key(state)["0"] == "e2"


def test_join_during_transfer_inherits_all_shards() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    apply_ok(state, cmd.join("e1", incarnation="e1-3"))
    assert namespace_of(state).executors["e1"].predecessor == "e1-1"
    apply_remaining_batches(state)
    assert len(duties_by_key(state, "e1", incarnation="e1-3")) == SHARDS
    assert duties_by_key(state, "e1", incarnation="e1-2") == {}


def test_eviction_during_transfer_frees_all_shards() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.join("e1", incarnation="e1-2", predecessor_dead="e1-1"))
    apply_next_batch(state)
    apply_ok(state, cmd.evict("e1"))
    apply_remaining_batches(state)
    assert "e1" not in namespace_of(state).executors
    assert len(unassigned_keys(state)) == SHARDS


def test_an_eviction_and_a_second_close_during_a_removal_only_apply_its_next_batch() -> None:
    state = state_with_all_shards_on_e1()
    apply_ok(state, cmd.close_incarnation("e1"))
    apply_ok(state, cmd.evict("e1"))
    assert apply_ok(state, cmd.close_incarnation("e1", cause=CloseCause.EVICTED)).count == 2
    apply_remaining_batches(state)
    assert len(unassigned_keys(state)) == SHARDS


def test_crash_strikes_all_batches_equally() -> None:
    state = state_with_all_shards_on_e1()
    # A crash adds a strike to each shard, which marks it as a possible cause. With `withhold_at=1`,
    # one strike is enough for the placement of shard 2 to be ignored.
    apply_ok(state, replace(cmd.close_incarnation("e1"), is_crash=True, withhold_at=1))
    apply_next_batch(state, new_owners=[("2", "e2")])
    apply_remaining_batches(state)
    # Every shard has the same single strike.
    (strike,) = shard_record(state, "0").strikes
    assert all(shard.strikes == (strike,) for shard in namespace_of(state).shards.values())
    assert len(unassigned_keys(state)) == SHARDS


def test_later_batches_complete_handoffs_and_parks() -> None:
    state = state_with_all_shards_on_e1()
    start_handoff(state, "5", target="e2")
    apply_ok(state, cmd.park("6"))
    apply_ok(state, cmd.close_incarnation("e1"))
    apply_remaining_batches(state)
    assert owners_by_key(state)["5"] == "e2"
    assert namespace_of(state).shards["6"].state is ShardState.PARKED


def test_an_announced_restart_reserves_and_returns_all_shards_at_once() -> None:
    """Shards are reserved in batches only if the closing command sets `is_batched`."""
    state = state_with_all_shards_on_e1()
    leave_for_restart(state, "e1")
    assert "e1" not in namespace_of(state).executors
    assert len(namespace_of(state).reserved("e1")) == SHARDS
    apply_ok(state, cmd.join("e1", incarnation="e1-2"))
    assert len(duties_by_key(state, "e1", incarnation="e1-2")) == SHARDS


def test_continue_without_removal_is_refused() -> None:
    state = state_with_all_shards_on_e1()
    assert expect_refusal(state, cmd.continue_removal("e1")).reason is Reason.CONFLICT


def test_the_heartbeats_of_other_executors_are_accepted_during_a_removal() -> None:
    state = state_with_all_shards_on_e1()
    controller = Controller(state, NOW)
    soft = controller.soft_state(namespace_of(state), NOW)
    command = cmd.close_incarnation("e1")
    controller.record_outcome(command, state.apply(command), state, NOW)
    # None means that the heartbeat is neither refused nor made to wait.
    assert validate_heartbeat(namespace_of(state), soft, build_heartbeat("e2")) is None


# Random command sequences.


@pytest.mark.heavy
def test_invariants_hold_with_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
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


@pytest.mark.heavy
def test_ownership_is_exclusive_with_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "BATCH_SHARDS", 1)
    for seed in range(2 * HISTORY_COUNT):
        assert_history_has_no_double_owner(seed)
