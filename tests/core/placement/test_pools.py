"""The controller keeps shards within their pools, and tells operators what each pool lacks.

A pool ties shards to the executors of some zones. An executor's zone is the first two letters of
its name here, and shards in no named pool belong to the pool "default". The policy's `high_mark` is
the highest acceptable utilisation.

`World` runs the real controller against simulated executors in virtual time. `world_with_executors`
returns one that has run for 10 s, by default with the shards "0" to "7" at a load of 1 each. Its
other keywords are fields of the policy. `hold_messages` returns what operators are shown about each
delay, by its reason. The reason "misplaced" means that running shards break a pool or a ceiling.
`overload_without` says why the fleet could not cope without an executor, or is empty.
"""

from dataclasses import replace
from unittest.mock import patch

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import BalancerPolicy, Policy
from coordinator.core.model.pools import Pool, PoolMap, WhenEmpty
from coordinator.core.model.shard import Cause
from coordinator.core.moves.trackers import pool_indexes
from coordinator.core.queries.pools import placement_warnings, total_needed
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.command_builders import NS
from tests.core.controller_world import WALL_MS, World
from tests.core.limit_checks import find_needless_wait
from tests.core.placement.pools_and_ceilings import (
    change_policy,
    hold_messages,
    overload_without,
    reason_for_staying,
    status_by_pool,
    world_with_executors,
)

EU_POOL = Pool(name="eu", keys=("0", "1", "2", "3"), zones=("eu",))
ROAMING_POOL = replace(EU_POOL, when_empty=WhenEmpty.ANYWHERE)
"""Its shards run anywhere while its zone has no executor."""


pytestmark = pytest.mark.usefixtures("fail_on_pool_or_ceiling_violation")


@pytest.mark.parametrize(
    ("pool", "expected_owner", "expected_holds"),
    [(EU_POOL, None, {"pool"}), (ROAMING_POOL, "us1", set())],
    ids=["waits", "runs elsewhere"],
)
def test_an_empty_pool_waits_or_runs_elsewhere_and_returns(pool, expected_owner, expected_holds):
    # There are three pools: "eu" has shards 0 to 3, "asia" has 7, and "default" has the rest.
    asia_pool = Pool(name="asia", keys=("7",), zones=("as",))
    world = world_with_executors(["eu1", "us1", "as1"], pools=(pool, asia_pool))
    # A shard that is pinned to the lost executor must be treated like the others of its pool.
    apply_ok(world.state, cmd.pin("0", "eu1"))
    # Losing eu1 is an overload only if its shards cannot run elsewhere.
    assert bool(overload_without(world, "eu1")) == (expected_owner is None)
    world.crash("eu1")
    world.run_for(seconds=15)
    assert {world.owners[key] for key in EU_POOL.keys} == {expected_owner}
    assert hold_messages(world).keys() & {"pool", "misplaced"} == expected_holds
    # A new executor in the zone gets all four shards.
    world.add_executor("eu2").zone = "eu"
    world.run_for(seconds=5)
    assert world.shard_counts == {"as1": 1, "eu2": 4, "us1": 3}


def test_a_new_pool_gets_its_shards_by_handoff_once_it_has_an_executor():
    world = world_with_executors(["us1", "us2"])
    # Without pools or ceilings, the leader builds no index of them.
    assert world.soft_state.limits.index is None
    since = world.now
    # `drain_in_flight` limits the concurrent handoffs of required moves.
    change_policy(world, pools=(EU_POOL,), drain_in_flight=1)
    # No executor is in the pool's zone yet, so its shards keep running where they are.
    world.run_for(seconds=5)
    assert not world.shards_moved_since(since)
    assert "4 shard(s) run outside" in hold_messages(world)["misplaced"]
    assert "but no executor of pool 'eu' accepts shards" in reason_for_staying(world, "0")
    # Once us2 is in that zone, they move there, and are never unassigned on the way.
    world.executors["us2"].zone = "eu"
    world.run_for(seconds=10)
    assert set(world.namespace.owned("us2")) == set(EU_POOL.keys)
    assert None not in world.new_owners_since(since)
    assert {move.cause for move in world.started_handoffs()} == {Cause.LIMIT}


def test_waiting_shards_are_not_read_and_do_not_delay_other_work(monkeypatch):
    monkeypatch.setattr(pool_indexes, "SCANNED_MAX", 100)  # no step can scan all waiting shards
    world = world_with_executors(["us1"], pools=(replace(EU_POOL, keys=(), prefixes=("eu/",)),))
    # These 500 shards wait, because their pool has no executor.
    world.apply_command(cmd.declare_shards(*(f"eu/{n}" for n in range(500))))
    # A new leader still balances the 8 other shards.
    world.elect_leader()
    world.add_executor("us2")
    world.run_until(lambda w: w.shard_counts.get("us2") == 4, within_s=60)
    # After a change to one waiting shard, the steps stay few and cheap.
    world.apply_command(cmd.retire("eu/0"))
    world.run_for(seconds=2)
    steps = world.steps
    with patch.object(PoolMap, "of_key", autospec=True, side_effect=PoolMap.of_key) as of_key:
        world.run_for(seconds=5)
    assert of_key.call_count < 100  # far fewer lookups of a key's pool than waiting shards
    assert world.steps - steps < 25
    assert status_by_pool(world)["eu"].waiting == 499


def test_a_pools_only_executor_is_retried_with_backoff():
    # Without a `poison_threshold`, shards that keep failing are not parked.
    world = world_with_executors(["us1", "us2"], pools=(EU_POOL,), poison_threshold=None)
    broken = world.add_executor("eu1")
    broken.zone, broken.fails_to_start = "eu", set(EU_POOL.keys)
    since = world.now
    # The start is retried, but not in every step.
    world.run_for(seconds=30)
    assert 2 <= len(world.leader_commands(commands.AssignShards, since)) <= 8
    broken.fails_to_start = set()
    world.run_until_settled(within_s=40)
    assert world.shard_counts["eu1"] == 4


def test_an_imported_owner_is_only_a_preference_that_pools_and_ceilings_override():
    world = world_with_executors(
        ["eu1", "us1", "us2"], shards=0, pools=(EU_POOL,), max_shards_per_executor=2
    )
    # An import adds shards from an operator's file, and may name an owner for each.
    # The owner that the import names for each shard. The executor "late" never joins.
    imported_owners = {"0": "us1", "a": "us2", "b": "us2", "c": "us2", "d": "late"}
    shards = tuple(
        commands.ImportedShard(key=key, executor=name) for key, name in imported_owners.items()
    )
    until_ms = world.wall_ms + 5_000
    world.apply_command(
        commands.ImportShards(
            namespace=NS, shards=shards, wait_until_ms=until_ms, by="", at_ms=WALL_MS
        )
    )
    # "0" must run in its pool, "c" exceeds the ceiling of us2, and "d" waits for its executor.
    world.run_for(seconds=1)
    assert world.owners == {
        "0": "eu1",
        "a": "us2",
        "b": "us2",
        "c": "us1",
        "d": None,
    }
    # Once the wait for "late" is over, no shard waits although an executor has room for it.
    world.run_for(seconds=6)
    assert find_needless_wait(world.namespace) is None


def executors_needed_by_pool(world: World):
    """The number of executors that each pool needs to stay within its ceiling and high mark."""
    return {pool: status.needed for pool, status in status_by_pool(world).items()}


@pytest.mark.parametrize("pool", [EU_POOL, ROAMING_POOL], ids=["waits", "runs elsewhere"])
def test_without_a_ceiling_or_a_high_mark_an_empty_pool_needs_no_number_of_executors(pool):
    world = world_with_executors(["us1"], pools=(pool,))
    assert total_needed(list(status_by_pool(world).values())) is None


def test_the_executors_that_a_pool_needs_follow_from_its_load_including_reserved_shards():
    world = world_with_executors(
        ["eu1", "us1", "us2"],
        pools=(EU_POOL,),
        max_shards_per_executor=4,
        balancer=BalancerPolicy(high_mark=3.0),
    )
    # One executor could hold a pool's four shards, but may carry only 3 of their load of 4.
    assert executors_needed_by_pool(world) == {"default": 2, "eu": 2}
    world.executors["eu1"].announce_leaving(back_within_s=30.0)
    world.run_for(seconds=1)
    world.stop_and_leave("eu1")
    assert executors_needed_by_pool(world) == {"default": 2, "eu": 2}


def test_a_drain_is_judged_by_its_own_pool():
    world = world_with_executors(
        ["eu1", "us1", "us2"],
        load_of=lambda key: 9.0 if key in EU_POOL.keys else 0.1,
        pools=(EU_POOL,),
        balancer=BalancerPolicy(high_mark=3.0),
    )
    # Losing us1 is harmless, although the pool "eu" is far above the mark.
    assert overload_without(world, "us1") == ""
    assert overload_without(world, "eu1") == "in pool 'eu', no other executor can take its 4 shards"


@pytest.mark.parametrize(
    ("names", "policy_fields", "expected_phrases"),
    [
        (["eu1", "us1"], {"pools": (EU_POOL,)}, []),
        (["us1"], {"pools": (EU_POOL,)}, ["in pool 'eu'; those shards wait"]),
        (["eu1"], {"pools": (EU_POOL,)}, ["in pool 'default'; those shards wait"]),
        (["us1"], {"pools": (ROAMING_POOL,)}, ["in pool 'eu'; those shards run in other pools"]),
        (["eu1"], {"pools": (EU_POOL, Pool(name="default", when_empty=WhenEmpty.ANYWHERE))}, []),
        (["e1", "e2"], {"max_shards_per_executor": 4}, []),
        (
            ["e1", "e2"],
            {"max_shards_per_executor": 3},
            ["8 shards run, but the ceiling leaves room for 6"],
        ),
    ],
)
def test_a_policy_that_strands_shards_gets_a_warning(names, policy_fields, expected_phrases):
    warnings = placement_warnings(world_with_executors(names).namespace, Policy(**policy_fields))
    for phrase, warning in zip(expected_phrases, warnings, strict=True):
        assert phrase in warning


def test_an_added_executor_is_filled_to_the_level_of_its_pool_and_other_pools_stay():
    loads = {}
    world = world_with_executors(
        ["eu1", "us1", "us2"], shards=24, load_of=lambda key: loads.get(key, 1.0), pools=(EU_POOL,)
    )
    world.run_for(seconds=100).soft_state.balancer.tuning_from = world.now + 3600
    loads.update(dict.fromkeys(world.keys_owned_by("us1"), 3.0))
    world.run_for(seconds=30).add_executor("eu2").zone = "eu"
    assert world.run_for(seconds=10).shard_counts == {"eu1": 2, "eu2": 2, "us1": 10, "us2": 10}
    assert not world.soft_state.balancer.urgency.focus
