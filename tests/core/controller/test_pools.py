"""The controller keeps shards within their pools and within the executors' ceilings.

A pool ties shards to the executors of some zones, and a ceiling limits an executor's shard count or
memory. `World` runs the real controller against simulated executors (`members`) in virtual time,
and checks at every tick that no shard runs twice. A fixture also checks every assignment against
these limits. `needed` is the number of executors that a pool requires. A shard whose recorded
memory fits nowhere is tried again (*reset*), one shard per `RESET_INTERVAL_S`, because it may have
shrunk.

`run` returns the world, and `counts` is the number of shards per executor. Shards are named "0",
"1" and so on, and those in no named pool belong to the pool "default". `headroom_without` predicts
the effect of losing some executors: its `overload` is a reason, or empty if the rest can cope.

`world.shard_memory` is the memory that each shard reports, by key, and `world.add_executor` starts
an executor and returns it. `run_until_settled` and `run_until` fail if their condition is not
reached. `statuses` returns one record per pool, sorted by name, in which `waiting` counts the
shards that fit nowhere. `high_mark` is the highest acceptable utilisation, and every shard has a
load of 1 unless a test sets `world.load_of`. The hold "misplaced" means that running shards break a
pool or a ceiling.
"""

from dataclasses import replace
from unittest.mock import patch

import pytest

from coordinator.core import commands
from coordinator.core.controller.fleet import build_fleet, load_distribution
from coordinator.core.controller.limits import RESET_INTERVAL_S
from coordinator.core.controller.poison import place_suspects
from coordinator.core.model.policy import BalancerMode, InitialPlacement, Policy
from coordinator.core.model.pools import Pool, PoolMap, WhenEmpty
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.explain import explain
from coordinator.core.queries.headroom import headroom_without
from coordinator.core.queries.holds import REFUSED_JOIN_S, list_holds, remedy
from coordinator.core.queries.pools import placement_warnings, pool_statuses, total_needed
from coordinator.core.tracking import limits
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, balancer_policy
from tests.core.command_builders import NS
from tests.core.controller_world import WALL_MS, World, fast_balancing_policy
from tests.core.limit_checks import check_limits_on_commit, find_needless_wait

EU_POOL = Pool(name="eu", keys=("0", "1", "2", "3"), zones=("eu",))
ROAMING_POOL = replace(
    EU_POOL, when_empty=WhenEmpty.ANYWHERE
)  # runs anywhere while its zone is empty


@pytest.fixture(autouse=True)
def check_every_assignment():
    with check_limits_on_commit(pytest.fail):
        yield


def pooled_world(names, shards=8, **policy):
    """Start the executors in `names`, such as "eu1 us1". A zone is a name's first two letters."""
    world = World(
        executors=0,
        shards=shards,
        policy=fast_balancing_policy(Policy(**policy)),
        kind=NamespaceKind.OPEN,
    )
    for name in names.split():
        world.add_executor(name).zone = name[:2]
    return world.run_for(seconds=10)


def change_policy(world, **fields):
    apply_ok(world.state, cmd.set_policy(replace(world.namespace.info.policy, **fields)))


def statuses(world):
    return pool_statuses(
        world.namespace, world.soft_state, build_fleet(world.namespace, world.soft_state, world.now)
    )


def hold_messages(world):
    """Return the message of each hold by its reason, and assert that each has a remedy."""
    fleet = build_fleet(world.namespace, world.soft_state, world.now)
    holds = list_holds(world.namespace, world.soft_state, fleet, world.now, WALL_MS)
    assert all(remedy(NS, hold.reason) for hold in holds)
    return {hold.reason: hold.message for hold in holds}


def explain_shard(world, key):
    """Return the explanation of why the shard stays where it is."""
    return explain(
        world.namespace, world.soft_state, world.namespace.shards[key], world.now, WALL_MS
    ).stays


@pytest.mark.parametrize("initial", InitialPlacement)
def test_shards_of_lost_executors_wait_until_an_executor_with_room_joins(initial):
    world = pooled_world("e1 e2 e3", shards=9, max_shards_per_executor=3, initial_placement=initial)
    assert world.shard_counts == {"e1": 3, "e2": 3, "e3": 3}
    # Two executors go. The third is at its ceiling, so their shards wait, and the queries say why.
    world.executors["e1"].crash(world.now)
    world.stop_and_leave("e2")
    world.elect_leader()
    assert world.run_for(seconds=15).shard_counts == {"e3": 3}
    (status,) = statuses(world)
    assert (status.waiting, total_needed([status])) == (6, 3)  # 9 shards at 3 per executor
    assert "at its shard ceiling" in explain_shard(world, status.example)
    assert "6 shard(s) wait" in hold_messages(world)["max_shards"]
    # A newcomer takes shards up to the lower of its own ceiling and the policy's.
    world.add_executor("e4").max_shards = 1
    world.add_executor("e5").max_shards = 9
    assert world.run_for(seconds=3).shard_counts == {"e3": 3, "e4": 1, "e5": 3}
    change_policy(world, max_shards_per_executor=None)
    assert world.run_until_settled().shard_counts["e4"] == 1  # its own ceiling still applies


@pytest.mark.parametrize(
    ("pool", "expected_owners"),
    [(EU_POOL, {None}), (ROAMING_POOL, {"us1"})],
    ids=["waits", "runs elsewhere"],
)
def test_an_empty_pool_waits_or_runs_elsewhere_and_returns(pool, expected_owners):
    other = Pool(name="asia", keys=("7",), zones=("as",))
    world = pooled_world("eu1 us1 as1", pools=(pool, other))
    apply_ok(world.state, cmd.pin("0", "eu1"))
    # Losing eu1 is an overload only if its shards cannot run elsewhere.
    assert bool(
        headroom_without(world.namespace, world.soft_state, {"eu1"}, world.now).overload
    ) == (pool is EU_POOL)
    # Without eu1, the pool's shards wait or run in the default pool. Only waiting is a hold.
    world.executors["eu1"].crash(world.now)
    world.run_for(seconds=15)
    assert {world.owners[key] for key in EU_POOL.keys} == expected_owners
    assert hold_messages(world).keys() & {"pool", "misplaced"} == (
        {"pool"} if pool is EU_POOL else set()
    )
    # Without a ceiling or a `high_mark`, no number of executors is required.
    assert total_needed(statuses(world)) is None
    # A new executor in the zone gets all four shards.
    world.add_executor("eu2").zone = "eu"
    assert world.run_for(seconds=5).shard_counts == {"as1": 1, "eu2": 4, "us1": 3}


def test_a_new_pool_gets_its_shards_by_handoff_once_it_has_an_executor():
    world = pooled_world("us1 us2")
    assert world.soft_state.limits.index is None  # nothing is indexed without limits
    since = world.now
    change_policy(world, pools=(EU_POOL,), drain_in_flight=1)
    # No executor is in the pool's zone yet, so its shards keep running where they are.
    assert not world.run_for(seconds=5).shards_moved_since(since)
    assert "4 shard(s) run outside" in hold_messages(world)["misplaced"]
    assert "but no executor of pool 'eu' accepts shards" in explain_shard(world, "0")
    # Once us2 is in that zone, they move there, and are never unassigned on the way.
    world.executors["us2"].zone = "eu"
    assert set(world.run_for(seconds=10).namespace.owned("us2")) == set(EU_POOL.keys)
    assert None not in world.new_owners_since(since)
    assert {
        m.cause for sent in world.leader_commands(commands.StartHandoffs) for m in sent.moves
    } == {Cause.LIMIT}


def test_a_lowered_ceiling_moves_only_the_excess_and_spares_pins():
    world = pooled_world("e1 e2", drain_in_flight=2)
    pinned, slow, *_ = sorted(world.namespace.owned("e1"))
    apply_ok(world.state, cmd.pin(pinned, "e1"))
    # One stop hangs for 5 s. That must not cause additional moves.
    world.executors["e1"].hangs_stopping = {slow}
    world.executors["e1"].max_shards = 1
    world.run_for(seconds=5).executors["e1"].hangs_stopping = set()
    assert list(world.run_for(seconds=30).namespace.owned("e1")) == [pinned]
    assert (
        sum(len(sent.moves) for sent in world.leader_commands(commands.StartHandoffs)) == 3
    )  # from 4 shards to 1


def test_a_new_leader_knows_the_memory_of_a_dead_executors_shards():
    world = pooled_world("e1 e2", shards=4, max_memory_per_executor=100)
    large = [min(world.namespace.owned(name)) for name in ("e1", "e2")]
    world.shard_memory = dict.fromkeys(world.owners, 10) | dict.fromkeys(large, 60)
    since = world.run_for(seconds=5).now
    world.shard_memory[large[0]] = 61  # under 5 % more, so it is not replicated
    assert not world.run_for(seconds=5).leader_commands(commands.RecordMemory, since)
    # e2 has 30 free: enough for e1's small shard, but not for its large one.
    world.executors["e1"].crash(world.now)
    world.elect_leader()
    assert list(world.run_for(seconds=15).namespace.placeable) == [large[0]]
    assert "has 60 of memory free" in explain_shard(world, large[0])
    world.add_executor("e3")
    assert world.run_until_settled().owners[large[0]] == "e3"
    # When e2's large shard grows to the ceiling, its small ones move away.
    world.shard_memory[large[1]] = 100
    assert list(world.run_for(seconds=10).namespace.owned("e2")) == [large[1]]


def test_waiting_shards_are_not_read_and_do_not_delay_other_work(monkeypatch):
    monkeypatch.setattr(limits, "SCANNED_MAX", 100)
    world = pooled_world("us1", pools=(replace(EU_POOL, keys=(), prefixes=("eu/",)),))
    # These 500 shards wait, because their pool has no executor.
    world.apply_command(cmd.declare_shards(*(f"eu/{n}" for n in range(500))))
    # A new leader still balances the 8 other shards.
    world.elect_leader()
    world.add_executor("us2")
    world.run_until(lambda w: w.shard_counts.get("us2") == 4, within_s=60)
    # After a change to one waiting shard, the steps stay few and cheap.
    world.apply_command(cmd.retire("eu/0"))
    steps = world.run_for(seconds=2).steps
    with patch.object(PoolMap, "of_key", autospec=True, side_effect=PoolMap.of_key) as of_key:
        world.run_for(seconds=5)
    assert of_key.call_count < 100  # far fewer lookups than waiting shards
    assert world.steps - steps < 25
    assert statuses(world)[1].waiting == 499  # the pool "eu"


def test_a_drain_stops_at_the_ceiling_and_resumes():
    world = pooled_world("e1 e2", max_shards_per_executor=5)
    assert (
        "ceilings"
        in headroom_without(world.namespace, world.soft_state, {"e1"}, world.now).overload
    )
    world.apply_command(cmd.drain("e1"))
    assert world.run_for(seconds=5).shard_counts == {"e1": 3, "e2": 5}
    world.add_executor("e3")
    assert world.run_for(seconds=5).shard_counts["e1"] == 0


def test_a_pools_only_executor_is_retried_with_backoff():
    world = pooled_world("us1 us2", pools=(EU_POOL,), poison_threshold=None)
    broken = world.add_executor("eu1")
    broken.zone, broken.fails_to_start = "eu", set(EU_POOL.keys)
    since = world.now
    # The start is retried, but not in every step.
    assert 2 <= len(world.run_for(seconds=30).leader_commands(commands.AssignShards, since)) <= 8
    broken.fails_to_start = set()
    assert world.run_until_settled(within_s=40).shard_counts["eu1"] == 4


def test_crash_suspects_are_spread_within_the_limits():
    """The poison shard is found, and the fixture sees no assignment above the ceiling."""
    world = pooled_world("e1 e2 e3", max_shards_per_executor=3)
    for member in world.executors.values():
        member.crashes_on_start, member.restarts_after_s, member.proves_predecessor_dead = (
            {"0"},
            1.0,
            True,
        )
    world.executors[world.owners["0"]].crash(world.now)
    world.run_until(lambda w: w.namespace.shards["0"].is_auto_parked, within_s=300)


def test_an_imported_owner_is_only_a_preference_that_pools_and_ceilings_override():
    world = pooled_world("eu1 us1 us2", shards=0, pools=(EU_POOL,), max_shards_per_executor=2)
    # The owner that the import names for each shard. The executor "late" never joins.
    imported_owners = {"0": "us1", "a": "us2", "b": "us2", "c": "us2", "d": "late"}
    shards = tuple(
        commands.ImportedShard(key=key, executor=name) for key, name in imported_owners.items()
    )
    until_ms = WALL_MS + round(world.now + 5) * 1000
    world.apply_command(
        commands.ImportShards(
            namespace=NS, shards=shards, wait_until_ms=until_ms, by="", at_ms=WALL_MS
        )
    )
    # "0" must run in its pool, "c" exceeds the ceiling of us2, and "d" waits for its executor.
    assert world.run_for(seconds=1).owners == {
        "0": "eu1",
        "a": "us2",
        "b": "us2",
        "c": "us1",
        "d": None,
    }
    # Once the wait for "late" is over, no shard waits although an executor has room for it.
    assert find_needless_wait(world.run_for(seconds=6).namespace) is None


def test_a_full_cold_executor_trades_light_shards_for_load():
    world = pooled_world("e1 e2", shards=5, max_shards_per_executor=3)
    # e1 is full with 3 light shards, and e2 has the 2 heavy ones.
    heavy = set(world.namespace.owned("e2"))
    world.load_of = lambda key: 5.0 if key in heavy else 0.1
    since = world.run_for(seconds=90).now
    assert {world.owners[key] for key in heavy} == {"e1", "e2"}
    assert not world.run_for(seconds=30).shards_moved_since(since)


def test_needed_executors_cover_load_per_pool_and_restarts():
    world = pooled_world(
        "eu1 us1 us2",
        pools=(EU_POOL,),
        max_shards_per_executor=4,
        balancer=balancer_policy(high_mark=3.0).balancer,
    )
    # Each pool has a load of 4, and an executor may carry 3.
    assert [status.needed for status in statuses(world)] == [2, 2]
    world.executors["eu1"].announce_leaving(back_within_s=30.0)
    world.run_for(seconds=1).stop_and_leave("eu1")
    assert [status.needed for status in statuses(world)] == [2, 2]  # reserved shards still count


@pytest.mark.parametrize(("sizes", "needed"), [((60, 60, 60), 3), ((110, 1, 1), 2)])
def test_one_more_executor_is_needed_only_if_it_would_end_a_memory_excess(sizes, needed):
    """A third executor helps three shards of 60, but not a shard above the ceiling."""
    world = pooled_world("e1 e2", shards=3, max_memory_per_executor=100)
    world.shard_memory = dict(zip(world.owners, sizes, strict=True))
    (status,) = statuses(world.run_for(seconds=10))
    assert (status.over_ceiling, status.needed) == (1, needed)
    assert hold_messages(world)["misplaced"] == "1 executor(s) exceed a ceiling."


def test_a_drain_is_judged_by_its_own_pool():
    with_high_mark = balancer_policy(high_mark=3.0).balancer
    world = World(
        executors=0,
        shards=8,
        policy=fast_balancing_policy(Policy(pools=(EU_POOL,), balancer=with_high_mark)),
        kind=NamespaceKind.OPEN,
    )
    world.load_of = lambda key: 9.0 if key in EU_POOL.keys else 0.1
    for name in ("eu1", "us1", "us2"):
        world.add_executor(name).zone = name[:2]
    world.run_for(seconds=10)
    headrooms = [
        headroom_without(world.namespace, world.soft_state, {n}, world.now) for n in ("us1", "eu1")
    ]
    # Losing us1 is harmless, although the pool "eu" is far above the mark.
    assert [headroom.overload for headroom in headrooms] == [
        "",
        "in pool 'eu', no other executor can take its 4 shards",
    ]


def test_a_backed_off_executor_gets_only_shards_that_fit_nowhere_else():
    """An executor that crashed twice is backed off: placement avoids it for a while."""
    world = pooled_world("e1 e2", shards=0, max_shards_per_executor=3)
    for incarnation in ("a", "b"):
        world.soft_state.backoff.record_crash("e2", incarnation, world.now)
    world.apply_command(cmd.declare_shards(*"abcd"))
    assert world.run_for(seconds=1).shard_counts == {"e1": 3, "e2": 1}


def test_suspects_skip_full_executors():
    """Suspects are shards that were present at a crash. Only e2 has room, and only for one."""
    world = pooled_world("e1 e2", shards=2, max_shards_per_executor=2)
    world.executors["e1"].max_shards = 1
    world.run_for(seconds=3).apply_command(cmd.declare_shards("a", "b"))
    fleet = build_fleet(world.namespace, world.soft_state, world.now)
    suspects = [world.namespace.shards[key] for key in "ab"]
    with patch.object(type(world.namespace.strikes), "with_crashes", return_value=["a", "b"]):
        placed = place_suspects(world.namespace, world.soft_state, fleet, suspects, world.now)
    assert [(choice.key, choice.executor) for choice in placed] == [("a", "e2")]


def test_a_stuck_drain_is_not_examined_in_every_step(monkeypatch):
    # With 4 stuck shards, the next search is after 4 s.
    monkeypatch.setattr("coordinator.core.controller.required_moves.SEARCHED_SHARDS_PER_S", 1)
    world = pooled_world("e1 e2", max_shards_per_executor=4)
    change_policy(world, balancer=balancer_policy(mode=BalancerMode.OFF).balancer)
    world.apply_command(cmd.drain("e1"))
    world.run_for(seconds=0.1).add_executor("e3")
    # e3 has room, but the shards move only at the next search.
    assert world.run_for(seconds=2).shard_counts["e1"] > 0
    assert "so the shard will be moved" in explain_shard(world, min(world.namespace.owned("e1")))
    assert world.run_for(seconds=4).shard_counts["e1"] == 0


@pytest.mark.parametrize("mode", ["restart", "replace"])
def test_a_shard_that_outgrew_the_ceiling_starts_again_after_a_redeploy(mode):
    world = pooled_world("e1", shards=2, max_memory_per_executor=100)
    world.shard_memory = {"0": 150, "1": 10}
    assert "misplaced" in hold_messages(world.run_for(seconds=5))
    world.shard_memory = {"0": 5, "1": 10}
    if mode == "restart":
        world.executors["e1"].restart(is_proven_dead=True)
    else:
        world.stop_and_leave("e1")
        world.add_executor("e2")
    assert world.run_for(seconds=10).executors_running("0")
    assert world.namespace.memory.by_key == world.shard_memory
    assert not hold_messages(world).keys() & {"max_memory", "misplaced"}


def test_shards_too_large_for_the_remaining_executor_are_retried_one_per_interval():
    world = pooled_world("large", shards=2, max_memory_per_executor=1000, mass_failure_ratio=1.0)
    world.shard_memory = {"0": 400, "1": 400}
    world.run_for(seconds=5).executors["large"].crash(world.now)
    change_policy(world, max_memory_per_executor=100)
    world.add_executor("small")
    assert world.run_for(RESET_INTERVAL_S - 10).shard_counts == {"small": 0}
    # The shards have shrunk, which the leader learns only by starting them.
    world.shard_memory = {"0": 5, "1": 5}
    assert world.run_for(seconds=60).shard_counts == {"small": 1}
    assert world.run_for(RESET_INTERVAL_S).shard_counts == {"small": 2}


def world_waiting_for_free_memory():
    """Return a world with 30 of memory free, and two waiting shards that last reported 40."""
    world = pooled_world("e1 e2", shards=3, max_memory_per_executor=100, mass_failure_ratio=1.0)
    for key, executor in {"0": "e1", "1": "e2", "2": "e2"}.items():
        world.apply_command(cmd.pin(key, executor))
    world.run_for(seconds=5).shard_memory = {"0": 70, "1": 40, "2": 40}
    world.run_for(seconds=5).apply_command(cmd.unpin("1"))
    world.apply_command(cmd.unpin("2"))
    world.executors["e2"].crash(world.now)
    assert world.run_for(RESET_INTERVAL_S - 10).shard_counts == {"e1": 1}
    return world


def test_shards_whose_last_report_exceeds_the_free_memory_are_tried_slowly():
    world = world_waiting_for_free_memory()
    world.shard_memory |= {"1": 5, "2": 5}
    assert world.run_for(seconds=60).shard_counts == {"e1": 2}
    assert world.run_for(RESET_INTERVAL_S).shard_counts == {"e1": 3}


def test_no_further_shard_is_tried_once_a_trial_exceeded_the_ceiling():
    # The first shard that is tried still needs 40, so the second keeps waiting.
    assert world_waiting_for_free_memory().run_for(3 * RESET_INTERVAL_S).shard_counts == {"e1": 2}


def test_a_reset_spares_a_shard_that_was_assigned_meanwhile():
    world = pooled_world("e1", shards=1, max_memory_per_executor=100)
    world.shard_memory = {"0": 50}
    # A reset forgets the recorded memory of its shards. "0" is running, and "deleted" is unknown.
    world.run_for(seconds=5).apply_command(
        commands.RecordMemory(namespace=NS, reset=("0", "deleted"))
    )
    assert world.namespace.memory.by_key == {"0": 50}


def test_a_refused_join_is_a_hold_until_it_succeeds_or_is_given_up():
    world = pooled_world("e1")
    rollout, full = (
        world.soft_state.rollout,
        commands.Refused(commands.Reason.QUOTA_EXCEEDED, "too many"),
    )
    rollout.record_join("e2", full, world.now)
    rollout.record_join("e1", commands.Applied(), world.now)
    assert hold_messages(world)["join_refused"] == "Executor e2 cannot join: too many."
    assert "join_refused" not in hold_messages(world.run_for(REFUSED_JOIN_S + 1))
    rollout.record_join("e2", full, world.now)
    rollout.record_join("e2", commands.Applied(), world.now)
    assert "join_refused" not in hold_messages(world)


def test_a_drained_executor_has_no_load_left():
    world = pooled_world("e1 e2", shards=12)
    world.load_of = lambda key: 0.1 / (int(key) + 3)
    world.run_for(seconds=30).apply_command(cmd.drain("e1"))
    for _ in range(20):
        fleet = build_fleet(world.namespace, world.run_for(seconds=0.5).soft_state, world.now)
        # Once e1 is empty, its total is exactly zero, without a rounding residue.
        assert fleet.counts["e1"] or fleet.loads["e1"] == 0.0
    assert load_distribution(fleet).loads.keys() == {"e2"}


@pytest.mark.parametrize(
    ("names", "fields", "expected"),
    [
        ("eu1 us1", {"pools": (EU_POOL,)}, []),
        ("us1", {"pools": (EU_POOL,)}, ["in pool 'eu'; those shards wait"]),
        ("eu1", {"pools": (EU_POOL,)}, ["in pool 'default'; those shards wait"]),
        ("us1", {"pools": (ROAMING_POOL,)}, ["in pool 'eu'; those shards run in other pools"]),
        ("eu1", {"pools": (EU_POOL, Pool(name="default", when_empty=WhenEmpty.ANYWHERE))}, []),
        ("e1 e2", {"max_shards_per_executor": 4}, []),
        (
            "e1 e2",
            {"max_shards_per_executor": 3},
            ["8 shards run, but the ceiling leaves room for 6"],
        ),
    ],
)
def test_a_policy_that_strands_shards_gets_a_warning(names, fields, expected):
    warnings = placement_warnings(pooled_world(names).namespace, Policy(**fields))
    assert all(part in text for part, text in zip(expected, warnings, strict=True))
