"""How long shards stay reserved for an executor that announced a restart, and what ends the wait.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit. `world_at_v1` is a settled world whose executors run version v1, and whose
shards have a load of 1. `moves_since` omits shards that returned to their previous owner.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from tests.core import command_builders as cmd
from tests.core.controller.deploys import moves_since, shut_down_gracefully, world_at_v1
from tests.core.controller_world import LEASE_EXPIRY_S, TICK_S, World, fast_balancing_policy

pytestmark = pytest.mark.long


def is_every_shard_owned(world: World) -> bool:
    return None not in world.owners.values()


def test_shards_of_an_executor_that_returns_late_move_once() -> None:
    world = world_at_v1(executors=3, shards=12)
    since = world.now
    shut_down_gracefully(world, "e1", back_within_s=6)
    took_s = world.run_until(is_every_shard_owned, within_s=20)
    assert took_s == pytest.approx(6, abs=3 * TICK_S)
    world.run_for(seconds=30)
    assert len(moves_since(world, since)) == 4  # the shards of e1
    world.executors["e1"].start_again(version="v1")
    world.run_for(seconds=60)
    assert world.shard_count_gap <= 1  # balancing has evened out the shard counts again


def test_shards_kept_for_a_restart_are_not_moved() -> None:
    world = world_at_v1(executors=3, shards=12)
    # Overload e1, so that the balancer would move its shards if it were not restarting.
    for key in world.owners:
        world.apply_command(cmd.move_shard(key, target="e1"))
    world.run_for(3 * TICK_S)
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.tick()
    since = world.now
    assert world.shard_counts["e1"] >= 10
    world.run_for(seconds=30)
    assert world.leader_commands(commands.StartHandoffs, since) == []


def test_the_announced_return_time_is_capped_by_the_policy() -> None:
    world = world_at_v1(
        executors=3, shards=12, policy=replace(fast_balancing_policy(), return_window_s=5)
    )
    shut_down_gracefully(world, "e1", back_within_s=600)
    took_s = world.run_until(is_every_shard_owned, within_s=20)
    assert took_s == pytest.approx(5, abs=3 * TICK_S)


# The shards wait for the longer of the reservation and the lease.
@pytest.mark.parametrize(("back_within_s", "owned_after_s"), [(20.0, 20.0), (6.0, LEASE_EXPIRY_S)])
def test_a_reservation_after_a_crash_while_leaving_counts_from_the_last_heartbeat(
    back_within_s: float, owned_after_s: float
) -> None:
    world = world_at_v1(executors=3, shards=12)
    executor = world.executors["e1"]
    executor.announce_leaving(back_within_s)
    world.tick()
    world.crash("e1")
    took_s = world.run_until(
        lambda w: "e1" not in w.namespace.executors and None not in w.owners.values(), within_s=40
    )
    assert took_s == pytest.approx(owned_after_s, abs=5 * TICK_S)


def test_an_executor_that_crashed_while_leaving_and_returns_in_time_keeps_its_shards() -> None:
    world = world_at_v1(executors=3, shards=12)
    before = world.owners
    executor = world.executors["e1"]
    executor.announce_leaving(back_within_s=25)
    world.tick()
    world.crash("e1")
    world.run_for(seconds=15)
    assert list(world.namespace.reservations) == ["e1"]
    executor.start_again(version="v1")
    world.run_until_settled(within_s=3)
    assert world.owners == before


def test_a_new_leader_restarts_the_reservation_window() -> None:
    """This leader has no timers from its time as a follower. See `test_elections.py` for those."""
    world = world_at_v1(executors=3, shards=12)
    shut_down_gracefully(world, "e1", back_within_s=8)
    world.run_for(seconds=5)
    world.elect_leader()
    took_s = world.run_until(lambda w: not w.namespace.reservations, within_s=20)
    assert took_s == pytest.approx(8, abs=3 * TICK_S)


def test_a_leader_stall_extends_reservations() -> None:
    world = world_at_v1(executors=3, shards=12)
    shut_down_gracefully(world, "e1", back_within_s=8)
    world.run_for(seconds=5)
    assert world.controller is not None
    world.controller.record_stall(10)
    took_s = world.run_until(lambda w: not w.namespace.reservations, within_s=20)
    assert took_s == pytest.approx(13, abs=3 * TICK_S)  # the 3 s that were left, plus the stall


@pytest.mark.parametrize("action", [cmd.drain("e1"), cmd.evict("e1")], ids=["drain", "evict"])
def test_an_operator_action_places_reserved_shards_at_once(action: commands.Command) -> None:
    world = world_at_v1(executors=3, shards=12)
    shut_down_gracefully(world, "e1", back_within_s=20)
    world.run_for(seconds=1)
    world.apply_command(action)
    assert world.run_until(is_every_shard_owned, within_s=5) <= 2 * TICK_S
    # The reservation is already gone.
    assert isinstance(world.state.apply(cmd.end_reservation("e1")), commands.Refused)


def test_a_drain_moves_shards_kept_for_a_restart() -> None:
    world = world_at_v1(executors=3, shards=12)
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.run_for(seconds=5)
    # While it waits for its restart, e1 gets no new shards and keeps its own.
    assert world.executor_status("e1") == "cordoned"
    assert len(world.namespace.owned("e1")) == 4
    world.apply_command(cmd.drain("e1"))
    world.run_until(lambda w: w.executor_status("e1") == "drained", within_s=5)
