"""Balancing pauses while the stops of its moves fail, and resumes once they work."""

from dataclasses import replace

import pytest

from coordinator.core.balancing.decisions.options import options_for
from coordinator.core.balancing.trackers.failed_moves import HOLD_S, PAUSES, FailedMoves
from coordinator.core.balancing.trackers.modes import TUNE
from coordinator.core.commands import Acknowledge
from coordinator.core.model.policy import BalancerMode, BalancerPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import HandoffStart
from coordinator.core.planner import BlockedReason
from tests.core import command_builders as cmd
from tests.core.controller.deploys import shut_down_gracefully
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.placement.pools_and_ceilings import hold_messages, reason_for_staying

FIRST_TURN = BalancerPolicy().max_in_flight_per_executor


class Saving(World):
    """Reports a failed stop before each release of a shard for which `fails` is true."""

    def __init__(self, *, executors=1, shards=60, **options):
        self.fails, self.lost = lambda _key: False, []
        super().__init__(executors=executors, shards=shards, load_of=lambda _: None, **options)
        self.run_until_settled().run_for(seconds=30)

    def apply_command(self, command):
        for claim in command.released if isinstance(command, Acknowledge) else ():
            if self.fails(claim.key):
                self.lost.append(claim.key)
                self.soft_state.balancer.failed_moves.record_failure(
                    claim.key, claim.epoch, self.now
                )
        return super().apply_command(replace(command, at_ms=self.wall_ms))


def joined_in_an_outage():
    world = Saving()
    world.fails = lambda _key: True
    world.add_executor("e2")
    world.run_until(lambda _: bool(world.lost), within_s=30)
    return world


def test_a_long_outage_costs_the_first_moves_and_then_one_shard_after_each_doubled_pause():
    world = joined_in_an_outage()
    assert "stop has failed" in hold_messages(world.run_for(seconds=1))["stops_failing"]
    assert len(world.lost) == FIRST_TURN
    world.run_for(seconds=400)  # pauses of 5, 10, 20, 40, 80 and 160 s
    assert len(world.lost) == FIRST_TURN + 6


def test_the_new_executor_is_filled_after_the_repair():
    world = joined_in_an_outage().run_for(seconds=100)
    world.fails = lambda _key: False
    world.run_until(lambda _: len(world.keys_owned_by("e2")) >= 29, within_s=120)
    assert "stops_failing" not in hold_messages(world)


def test_a_stop_with_nothing_to_save_does_not_end_the_trial():
    world = joined_in_an_outage().run_for(seconds=1)
    outcomes = iter([False, True] * 100)
    world.fails = lambda _key: next(outcomes)
    world.run_for(seconds=400)
    assert len(world.lost) == FIRST_TURN + 6


def test_a_shard_whose_save_always_fails_delays_the_others_briefly_and_then_stays():
    world = Saving()
    world.fails = lambda key: key == (world.lost or [key])[0]
    world.add_executor("e2")
    world.run_until(lambda _: len(world.keys_owned_by("e2")) >= 29, within_s=30)
    (broken,) = world.lost
    for number in range(3, 9):
        world.add_executor(f"e{number}")
    world.run_for(seconds=60)
    assert world.shard_count_gap <= 2
    assert world.lost == [broken]
    assert "its last stop has failed" in reason_for_staying(world, broken)


def test_a_hot_executor_is_held_by_its_failed_stops_and_not_by_the_budget():
    world = World(executors=1, shards=4, policy=fast_balancing_policy())
    world.run_until_settled()
    failed = world.soft_state.balancer.failed_moves
    for key in world.owners:
        failed.record_moves([move(world, key)])
        failed.record_failure(key, world.epochs[key], world.now)
    world.add_executor("e2")
    world.run_for(seconds=120)
    holds = hold_messages(world)
    assert "e1 is not relieved: recent stops have failed" in holds["failed_stop"]
    assert "budget" not in holds


def test_a_trial_is_what_limits_the_moves():
    def reason():
        options = options_for(TUNE, world.namespace, world.soft_state, world.now, by_count=True)
        return options.budget_reason

    world = joined_in_an_outage()
    assert reason() is BlockedReason.FAILED_STOP
    world.fails = lambda _key: False
    world.run_for(seconds=60)
    assert reason() is BlockedReason.BUDGET


@pytest.mark.heavy
def test_stops_that_hang_count_as_failed():
    world = Saving()
    world.executors["e1"].hangs_stopping = set(world.owners)
    world.add_executor("e2")
    world.run_for(seconds=150)  # each takes 40 s
    assert len(world.started_handoffs()) == FIRST_TURN + 2


def test_a_drain_neither_waits_for_the_pause_nor_prolongs_it():
    world = joined_in_an_outage().run_for(seconds=1)
    world.apply_command(cmd.drain("e1"))
    world.run_until(lambda _: not world.keys_owned_by("e1"), within_s=3)
    assert not world.soft_state.balancer.failed_moves.is_paused(world.now + PAUSES.first_s - 1)


def test_a_dry_run_gives_shards_back_one_at_a_time_after_a_failure():
    world = Saving(executors=2, policy=Policy(balancer=BalancerPolicy(mode=BalancerMode.DRY_RUN)))
    shut_down_gracefully(world, "e2", back_within_s=0)
    world.run_for(seconds=2)
    world.apply_command(cmd.set_policy(replace(world.namespace.info.policy, drain_in_flight=4)))
    world.fails = lambda _key: True
    world.executors["e2"].start_again("")
    world.run_for(seconds=14)
    assert len(world.lost) == 4 + 1


def move(world, key, target="e2"):
    return HandoffStart(key, world.epochs[key], target, Cause.BALANCE)


def test_moves_that_began_together_are_one_attempt_however_far_apart_they_fail():
    world, moves = Saving(), FailedMoves()
    moves.record_moves([move(world, "0"), move(world, "1")])
    moves.record_failure("0", world.epochs["0"], 0.0)
    moves.record_failure("1", world.epochs["1"], 30.0)
    assert moves.is_paused(30.0)
    assert not moves.is_paused(30.0 + PAUSES.first_s)


def test_a_report_about_an_earlier_run_of_the_shard_is_no_failed_move():
    world, moves = Saving(), FailedMoves()
    moves.record_moves([move(world, "0")])
    moves.record_failure("0", world.epochs["0"] - 1, 0.0)
    assert not moves.is_paused(0.0)


def test_withdrawn_moves_prove_nothing_and_old_failures_are_forgotten():
    world, moves = Saving(), FailedMoves()
    moves.record_moves([move(world, "0")])
    moves.record_failure("0", world.epochs["0"], 0.0)
    for key in "12345":
        moves.record_moves([move(world, key)])
        assert moves.allowed(8) == 0
        moves.review(world.namespace, 10.0)  # e1 still owns it
    assert (moves.allowed(8), [*moves.held]) == (1, ["0"])
    moves.review(world.namespace, HOLD_S)
    assert (moves.allowed(8), [*moves.held]) == (8, [])
