"""The controller keeps each executor's number of shards within its ceiling.

The ceiling is the lower of the policy's `max_shards_per_executor` and the executor's own
`max_shards`.

`World` runs the real controller against simulated executors in virtual time. `world_with_executors`
returns one that has run for 10 s, by default with the shards "0" to "7" at a load of 1 each. Its
other keywords are fields of the policy. `hold_messages` returns what operators are shown about each
delay, by its reason. `overload_without` says why the fleet could not cope without an executor.
"""

from unittest.mock import patch

import pytest

from coordinator.core.failures.decisions.suspects import place_suspects
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.model.policy import BalancerMode, BalancerPolicy, InitialPlacement
from coordinator.core.queries.pools import total_needed
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.placement.pools_and_ceilings import (
    change_policy,
    hold_messages,
    overload_without,
    reason_for_staying,
    status_by_pool,
    world_with_executors,
)

pytestmark = pytest.mark.usefixtures("fail_on_pool_or_ceiling_violation")


@pytest.mark.parametrize("placement", InitialPlacement)
def test_shards_of_lost_executors_wait_until_an_executor_with_room_joins(placement):
    world = world_with_executors(
        ["e1", "e2", "e3"], shards=9, max_shards_per_executor=3, initial_placement=placement
    )
    assert world.shard_counts == {"e1": 3, "e2": 3, "e3": 3}
    # Two executors go. The third is at its ceiling, so their shards wait, and the queries say why.
    world.crash("e1")
    world.stop_and_leave("e2")
    world.elect_leader()
    world.run_for(seconds=15)
    assert world.shard_counts == {"e3": 3}
    status = status_by_pool(world)["default"]
    assert status.waiting == 6
    assert total_needed([status]) == 3  # executors, for 9 shards at 3 each
    waiting_key = status.example
    assert "at its shard ceiling" in reason_for_staying(world, waiting_key)
    assert "6 shard(s) wait" in hold_messages(world)["max_shards"]
    # A newcomer takes shards up to the lower of its own ceiling and the policy's.
    world.add_executor("e4").max_shards = 1
    world.add_executor("e5").max_shards = 9
    world.run_for(seconds=3)
    assert world.shard_counts == {"e3": 3, "e4": 1, "e5": 3}
    change_policy(world, max_shards_per_executor=None)
    world.run_until_settled()
    assert world.shard_counts["e4"] == 1  # its own ceiling still applies


def test_a_lowered_ceiling_moves_only_the_excess_and_spares_pins():
    # At most two of the three required moves may be in progress at once.
    world = world_with_executors(["e1", "e2"], drain_in_flight=2)
    pinned, slow, *_ = world.keys_owned_by("e1")
    apply_ok(world.state, cmd.pin(pinned, "e1"))
    # One stop hangs for 5 s. That must not cause additional moves.
    world.executors["e1"].hangs_stopping = {slow}
    world.executors["e1"].max_shards = 1
    world.run_for(seconds=5)
    world.executors["e1"].hangs_stopping = set()
    world.run_for(seconds=30)
    assert list(world.namespace.owned("e1")) == [pinned]
    assert len(world.started_handoffs()) == 3  # from 4 shards to 1


def test_a_drain_stops_at_the_ceiling_and_resumes():
    world = world_with_executors(["e1", "e2"], max_shards_per_executor=5)
    assert "ceilings" in overload_without(world, "e1")
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=5)
    assert world.shard_counts == {"e1": 3, "e2": 5}
    world.add_executor("e3")
    world.run_for(seconds=5)
    assert world.shard_counts["e1"] == 0


def test_crash_suspects_are_spread_within_the_limits():
    """The poison shard is found, and the fixture sees no assignment above the ceiling."""
    world = world_with_executors(["e1", "e2", "e3"], max_shards_per_executor=3)
    for executor in world.executors.values():
        executor.crashes_on_start = {"0"}
        executor.restarts_after_s = 1.0
        executor.proves_predecessor_dead = True
    world.crash(world.owners["0"])
    world.run_until(lambda w: w.namespace.shards["0"].is_auto_parked, within_s=300)


def test_an_executor_that_is_full_of_light_shards_swaps_some_for_a_heavy_one():
    world = world_with_executors(["e1", "e2"], shards=5, max_shards_per_executor=3)
    # e1 is full with 3 light shards, and e2 has the 2 heavy ones.
    heavy = set(world.namespace.owned("e2"))
    world.load_of = lambda key: 5.0 if key in heavy else 0.1
    world.run_for(seconds=90)
    since = world.now
    assert {world.owners[key] for key in heavy} == {"e1", "e2"}
    world.run_for(seconds=30)
    assert not world.shards_moved_since(since)


def test_a_backed_off_executor_gets_only_shards_that_fit_nowhere_else():
    """An executor that crashed twice is backed off: placement avoids it for a while."""
    world = world_with_executors(["e1", "e2"], shards=0, max_shards_per_executor=3)
    for incarnation in ("first", "second"):
        world.soft_state.exclusions.record_incident(
            Fault.CRASHES, "e2", incarnation, None, world.now
        )
    world.apply_command(cmd.declare_shards("a", "b", "c", "d"))
    world.run_for(seconds=1)
    assert world.shard_counts == {"e1": 3, "e2": 1}


def test_suspects_skip_full_executors():
    """Suspects are shards that were present at a crash. Only e2 has room, and only for one."""
    world = world_with_executors(["e1", "e2"], shards=2, max_shards_per_executor=2)
    world.executors["e1"].max_shards = 1
    world.run_for(seconds=3)
    world.apply_command(cmd.declare_shards("a", "b"))
    fleet = world.fleet_totals()
    suspects = [world.namespace.shards[key] for key in ("a", "b")]
    # Pretend that both have strikes from crashes.
    with patch.object(type(world.namespace.strikes), "with_crashes", return_value=["a", "b"]):
        placed = place_suspects(world.namespace, world.soft_state, fleet, suspects, world.now)
    assert [(choice.key, choice.executor) for choice in placed] == [("a", "e2")]


def test_a_stuck_drain_continues_once_there_is_room():
    world = world_with_executors(["e1", "e2"], max_shards_per_executor=4)
    change_policy(world, balancer=BalancerPolicy(mode=BalancerMode.OFF))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=0.1)
    assert world.shard_counts["e1"] == 4
    change_policy(world, max_shards_per_executor=8)
    assert "so the shard will be moved" in reason_for_staying(world, world.keys_owned_by("e1")[0])
    world.run_for(seconds=4)
    assert world.shard_counts["e1"] == 0
