"""The first placement, an idle fleet, and balancing after executors join.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit. Shards have a load of 1 unless a test says otherwise.

`shard_count_gap` is how many more shards the fullest executor owns than the emptiest.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import InitialPlacement, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    NamespaceKind,
    Placement,
)
from coordinator.core.moves.decisions.required_moves import HOLDS_MAX
from coordinator.core.placement.executor_choice import chunk_placements
from coordinator.core.planner import hash_place
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy

# The first placement.


def test_a_fresh_namespace_is_placed_evenly_after_the_initial_hold() -> None:
    """The initial hold delays the first placement until no executor has joined for a while."""
    world = World(executors=2, shards=9)
    took_s = world.run_until(World.is_settled, within_s=10)
    assert took_s == pytest.approx(Policy().initial_hold_s, abs=0.5)
    assert world.shard_count_gap <= 1


def test_executors_that_come_during_the_initial_hold_get_their_share_and_prolong_it() -> None:
    world = World(executors=1, shards=12)
    world.run_for(seconds=4)
    world.add_executor("e2")
    world.run_for(seconds=4)
    assert set(world.owners.values()) == {None}
    world.add_executor("e3")
    world.run_until_settled()
    assert world.shard_counts == {"e1": 4, "e2": 4, "e3": 4}
    assert world.leader_commands(commands.StartHandoffs) == []


@pytest.mark.parametrize("leaves_gracefully", [False, True])
def test_a_restart_loop_cannot_prolong_the_initial_hold(leaves_gracefully):
    """Each join restarts the hold, but it lasts at most HOLDS_MAX times `initial_hold_s`."""
    world = World(executors=3, shards=12, policy=NO_BALANCING)
    crashing = world.add_executor("e4")
    hold_s, started_at = NO_BALANCING.initial_hold_s, world.now
    while not world.namespace.has_owners:
        world.run_for(hold_s - 2)
        assert world.now - started_at < (HOLDS_MAX + 1) * hold_s
        if leaves_gracefully:
            world.stop_and_leave("e4")
            crashing.start_again()
        else:
            crashing.restart(is_proven_dead=True)  # so it need not wait for the old lease
    assert world.now - started_at > (HOLDS_MAX - 1) * hold_s


def test_hash_placement_depends_only_on_the_key() -> None:
    policy = Policy(initial_placement=InitialPlacement.HASH, balancer=NO_BALANCING.balancer)
    world = World(executors=3, shards=30, policy=policy).run_until_settled()
    assert world.owners == hash_place(world.owners, ("e3", "e1", "e2"))


def test_without_executors_nothing_is_written() -> None:
    world = World(executors=0, shards=4)
    world.run_for(seconds=30)
    assert world.command_log == []
    assert world.steps < 40  # about one step per second


# Steady state.


def test_an_idle_leader_writes_only_load_checkpoints_and_steps_a_few_times_a_second() -> None:
    world = World(executors=3, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=30)
    steps, revision, command_count = world.steps, world.namespace.revision, len(world.command_log)
    world.run_for(seconds=60)
    checkpoints = len(world.leader_commands(commands.RecordLoads))  # one load checkpoint per minute
    assert checkpoints <= 1
    assert world.namespace.revision == revision
    assert len(world.command_log) == command_count + checkpoints
    assert (world.steps - steps) / 60 <= 4  # per second


def test_a_balanced_fleet_is_unchanged_by_a_leader_change() -> None:
    world = World(
        executors=4,
        shards=40,
        policy=fast_balancing_policy(),
        load_of=lambda key: 1.0 + int(key) % 5,
    )
    world.run_until_settled()
    world.run_for(seconds=60)
    owners = world.owners
    world.elect_leader()
    since = world.now
    world.run_for(seconds=60)
    assert world.owners == owners
    assert world.shards_moved_since(since) == []


def test_the_same_events_give_the_same_commands() -> None:
    def run_once() -> list[commands.Command]:
        world = World(
            executors=4, shards=40, policy=fast_balancing_policy(), load_of=lambda key: int(key) % 7
        )
        world.run_until_settled()
        world.crash("e2")
        world.run_for(seconds=40)
        return [entry.command for entry in world.command_log]

    assert run_once() == run_once()


# Joins and balance.


def test_a_late_joiner_gets_a_fair_share_and_then_moves_stop() -> None:
    world = World(executors=3, shards=40, policy=fast_balancing_policy()).run_until_settled()
    joined_at = world.now
    world.add_executor("e4")
    world.run_for(seconds=120)
    assert world.new_owners_since(joined_at) == {"e4"}
    assert world.shard_counts["e4"] == pytest.approx(10, abs=1)
    since = world.now
    world.run_for(seconds=60)
    assert world.shards_moved_since(since) == []


def test_several_newcomers_get_a_fair_share_each() -> None:
    world = World(executors=2, shards=40, policy=fast_balancing_policy()).run_until_settled()
    for name in ("e3", "e4", "e5"):
        world.add_executor(name)
    world.run_for(seconds=120)
    assert world.shard_count_gap <= 2


def test_moves_for_balance_stay_within_the_budget() -> None:
    policy = fast_balancing_policy(move_budget_ratio=0.05, max_in_flight=2, budget_window_s=10.0)
    world = World(executors=2, shards=40, policy=policy).run_until_settled()
    world.add_executor("e3")
    since = world.now
    world.run_for(seconds=30)
    moves = world.started_handoffs(since)
    # 5 % of 40 shards is a budget of 2 moves per 10 s: the first window and three more.
    assert 2 <= len(moves) <= 2 + 2 * 3
    assert {move.cause for move in moves} == {Cause.BALANCE}


def test_nothing_is_moved_for_balance_while_an_executor_is_silent() -> None:
    world = World(executors=3, shards=30, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=15)
    world.partition("e3")
    world.run_for(seconds=5.5)  # silent after half a lease
    world.add_executor("e4")
    since = world.now
    world.run_for(seconds=4)
    assert world.leader_commands(commands.StartHandoffs, since) == []


def test_a_pass_of_very_many_moves_goes_in_commands_of_bounded_size() -> None:
    policy = fast_balancing_policy(
        Policy(join_ramp_ratio=1.0),  # no ramp-up
        move_budget_ratio=1.0,
        max_in_flight=10_000,
        max_in_flight_per_executor=10_000,
    )
    world = World(executors=1, shards=0, policy=policy, kind=NamespaceKind.OPEN)
    long_keys = [str(number).zfill(250) for number in range(240)]
    world.apply_command(cmd.declare_shards(*long_keys))
    world.run_until_settled()
    world.add_executor("e2")
    world.run_until(lambda w: bool(w.namespace.in_flight), within_s=60)
    starts = world.leader_commands(commands.StartHandoffs)
    moves = [Placement(move.key, move.target) for start in starts for move in start.moves]
    assert len(moves) > 100
    # `chunk_placements` splits them into the fewest groups that each fit in a command.
    assert len(starts) == len(list(chunk_placements(moves))) > 1
