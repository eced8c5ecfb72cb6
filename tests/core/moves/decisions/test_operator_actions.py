"""Drains, cordons, parks, pins and an executor's own leaving, carried out by simulated executors.

`World` runs the real controller against simulated executors (e1, e2, ...) in virtual time, and
asserts in every tick of 0.1 s that no shard runs twice. It is *settled* when every shard runs and
no handoff is open. `run_until` returns the elapsed seconds. Like `run_until_settled`, it fails the
test at its time limit. `namespace.in_flight` holds the shards with an open handoff.
`shard_count_gap` is how many more shards the fullest executor owns than the emptiest.
"""

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    ExecutorStatus,
    TargetKind,
)
from coordinator.core.placement.fleet_summary import load_distribution
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy

WITH_WARMUP = fast_balancing_policy(Policy(handoff=HandoffPolicy(warmup=True)))
"""The target of a handoff prepares the shard before its owner stops it."""


@pytest.mark.parametrize("policy", [fast_balancing_policy(), WITH_WARMUP], ids=["cold", "warm"])
def test_a_drained_host_loses_all_its_shards_by_handoff_and_gets_none_until_it_is_undrained(
    policy: Policy,
) -> None:
    world = World(executors=3, shards=12, policy=policy)
    host = world.executors["e3"].profile.host
    world.add_executor("e4", host=host)
    world.run_until_settled()
    others = {key: owner for key, owner in world.owners.items() if owner in ("e1", "e2")}
    since = world.now
    world.apply_command(cmd.drain(host, TargetKind.HOST))
    took_s = world.run_until(
        lambda w: w.executor_status("e3") == w.executor_status("e4") == "drained", within_s=10
    )
    assert took_s < 2
    assert others.items() <= world.owners.items()
    assert None not in world.new_owners_since(since)
    world.run_for(seconds=30)
    assert world.shard_counts["e3"] == world.shard_counts["e4"] == 0
    world.apply_command(cmd.undrain(host, TargetKind.HOST))
    world.run_for(seconds=60)
    assert world.shard_count_gap <= 2


def test_a_drain_respects_its_handoff_limit() -> None:
    world = World(
        executors=2, shards=40, policy=Policy(drain_in_flight=3, balancer=NO_BALANCING.balancer)
    )
    world.run_until_settled()
    world.apply_command(cmd.drain("e1"))
    for _ in range(150):  # check every tick for 15 s, in which the drain must finish
        world.tick()
        # A handoff counts until its shard has started on the target.
        assert len(world.namespace.in_flight) + len(world.soft_state.starts.keys()) <= 3
    assert world.executor_status("e1") == "drained"


def test_a_drain_of_the_last_executor_waits_for_another_without_a_busy_loop() -> None:
    world = World(executors=1, shards=4, policy=fast_balancing_policy()).run_until_settled()
    world.run_for(seconds=20)
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=1)
    steps = world.steps
    world.run_for(seconds=20)
    assert world.executor_status("e1") == "draining"
    assert set(world.owners.values()) == {"e1"}
    assert world.steps - steps <= 4 * 20  # at most four steps per second
    world.add_executor("e2")
    world.run_until(lambda w: w.executor_status("e1") == "drained", within_s=5)


def test_a_drained_executor_has_no_load_left() -> None:
    world = World(executors=2, shards=12, policy=fast_balancing_policy()).run_until_settled()
    world.load_of = lambda key: 0.1 / (int(key) + 3)  # fractions whose sums are inexact
    world.run_for(seconds=30)
    world.apply_command(cmd.drain("e1"))
    for _ in range(20):
        world.run_for(seconds=0.5)
        fleet = world.fleet_totals()
        # Once e1 is empty, its total is exactly zero, without a rounding residue.
        assert fleet.counts["e1"] > 0 or fleet.loads["e1"] == 0.0
    assert fleet.counts["e1"] == 0
    assert load_distribution(fleet).loads.keys() == {"e2"}


def test_a_leaving_executor_is_emptied() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    world.executors["e1"].status = ExecutorStatus.LEAVING
    world.run_until(lambda w: set(w.owners.values()) == {"e2"}, within_s=5)
    causes = {shard.cause for shard in world.namespace.shards.values()}
    assert Cause.LEAVING in causes


def test_a_cordoned_executor_keeps_its_shards_and_gets_no_new_ones() -> None:
    world = World(executors=2, shards=8, policy=NO_BALANCING).run_until_settled()
    world.apply_command(cmd.cordon("e1"))
    world.crash("e2")
    world.run_for(seconds=20)
    assert world.shard_counts == {"e1": 4}
    # The shards of the crashed e2 stay unassigned.
    assert None in world.owners.values()


def test_a_parked_shard_is_run_by_no_executor_until_it_is_unparked() -> None:
    world = World(executors=2, shards=4, policy=fast_balancing_policy()).run_until_settled()
    world.apply_command(cmd.park("0"))
    world.run_for(seconds=20)
    assert world.owners["0"] is None
    assert world.executors_running("0") == []
    world.apply_command(cmd.unpark("0"))
    world.run_for(seconds=1)
    assert world.executors_running("0") == [world.owners["0"]]


def test_a_pinned_shard_returns_to_its_executor_after_an_absence() -> None:
    world = World(executors=3, shards=6, policy=fast_balancing_policy()).run_until_settled()
    world.apply_command(cmd.pin("0", "e3"))
    world.run_for(seconds=2)
    assert world.owners["0"] == "e3"
    world.partition("e3")
    world.run_for(seconds=15)
    assert world.owners["0"] in ("e1", "e2")
    world.heal_partition("e3")
    world.run_for(seconds=60)
    assert world.owners["0"] == "e3"


def test_a_shard_pinned_to_a_silent_executor_stays_in_place() -> None:
    world = World(executors=3, shards=6, policy=NO_BALANCING).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    # Empty e2, so that it would be the best target if the pin caused a move.
    for key_of_e2 in list(world.namespace.owned("e2")):
        world.apply_command(cmd.move_shard(key_of_e2, target="e1"))
    world.run_for(seconds=1)
    world.partition("e3")
    # e3 is silent after half of its 10 s lease, and is not lost before the test ends.
    world.run_for(seconds=6)
    world.apply_command(cmd.pin(key, "e3"))
    world.run_for(seconds=3)
    assert world.owners[key] == "e1"
    assert world.leader_commands(commands.StartHandoffs) == []


def test_a_pinned_shard_blocks_the_drain_of_its_executor() -> None:
    world = World(executors=2, shards=4, policy=NO_BALANCING).run_until_settled()
    key = world.keys_owned_by("e1")[0]
    world.apply_command(cmd.pin(key, "e1"))
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=5)
    assert list(world.namespace.owned("e1")) == [key]
