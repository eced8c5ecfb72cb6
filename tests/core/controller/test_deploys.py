"""Rolling deploys, restarts and ramp-up of newcomers, in virtual time.

`World` runs the real controller against simulated executors (`members`) in virtual time, and checks
at every tick that no shard runs twice. An executor that leaves with `back_within_s` gets its shards
back; with 0, they are handed off. A newcomer's ramp-up lets it gain a quarter of its fair share per
budget window (5 s here). A canary is a single executor of a newer version.

`run_until` returns the elapsed time. It and `run_until_settled` (until every shard runs) fail after
`within_s`. `counts` is the number of shards per executor.

A *fair share* is the total load divided by the number of executors. While versions are mixed,
balancing pauses and shards that must move prefer executors of the newer version. For a shutdown,
`announce_leaving` tells the leader, `world.stop_and_leave` ends the process, and
`start_again(version)` starts the next one. Setting `is_alive` to False is a crash.
`world.leader_commands(kind, since)` lists the leader's commands of one kind, and
`world.owner_changes` each change of owner as (time, shard, new owner or None).
"""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import BalancerMode, HandoffPolicy, Policy
from coordinator.core.model.shard import Cause
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import TICK_S, World, fast_balancing_policy

pytestmark = pytest.mark.long

LEASE_EXPIRY_S = Policy().lease_ttl_s * 1.01  # the leader allows 1 % for clock error
NO_BALANCING = fast_balancing_policy(mode=BalancerMode.OFF)


def settled_fleet(
    executors: int, shards: int, *, policy: Policy | None = None, **loads: float
) -> World:
    """A settled fleet at version v1. Loads are 1, except that `k0=6.0` sets that of shard "0"."""
    heavy = {key.removeprefix("k"): load for key, load in loads.items()}
    world = World(
        executors=executors,
        shards=shards,
        policy=policy or fast_balancing_policy(),
        load_of=lambda key: heavy.get(key, 1.0),
    )
    for member in world.executors.values():
        member.version = "v1"
    # Run until loads are known and, if balancing is on, the first passes are done.
    return world.run_until_settled().run_for(seconds=1 if policy is NO_BALANCING else 15)


def restart_gracefully(
    world: World, name: str, version: str, *, back_within_s: float, down_s: float
) -> None:
    """Shut one executor down cleanly and start it again."""
    member = world.executors[name]
    member.announce_leaving(back_within_s)
    world.run_for(seconds=1)
    if back_within_s == 0.0:
        world.run_until(lambda w: not w.namespace.owned(name), within_s=30)
    world.stop_and_leave(name)
    world.run_for(down_s)
    member.start_again(version)
    world.run_until(lambda w: name in w.namespace.executors, within_s=5)


def owner_changes(world: World, since: float) -> list[tuple[float, str, str, str]]:
    """Each change of owner after `since`, as (time, shard, source, target). Omits restarts."""
    last: dict[str, str] = {}
    result: list[tuple[float, str, str, str]] = []
    for at, key, owner in world.owner_changes:
        if owner is None:
            continue
        if at > since and last.get(key, owner) != owner:
            result.append((at, key, last[key], owner))
        last[key] = owner
    return result


def is_balanced(world: World, within: int = 1) -> bool:
    return max(world.shard_counts.values()) - min(world.shard_counts.values()) <= within


# Rolling deploys.


def test_a_rolling_deploy_with_announced_restarts_moves_nothing() -> None:
    world = settled_fleet(executors=8, shards=40)
    before, since = world.owners, world.now
    epochs = {key: record.epoch for key, record in world.namespace.shards.items()}
    for name in sorted(world.executors):
        restart_gracefully(world, name, "v2", back_within_s=20, down_s=4)
        world.run_until_settled(within_s=3)
        world.run_for(seconds=3)
    world.run_for(seconds=60)
    assert world.owners == before
    assert owner_changes(world, since) == []
    assert world.leader_commands(commands.StartHandoffs, since) == []
    assert world.controller is not None
    assert world.soft_state.rollout.away_since == {}  # no executor is still awaited
    assert all(record.epoch > epochs[key] for key, record in world.namespace.shards.items())


def test_each_shard_is_down_for_no_longer_than_its_executor() -> None:
    world = settled_fleet(executors=4, shards=20)
    since = world.now
    for name in sorted(world.executors):
        restart_gracefully(world, name, "v2", back_within_s=20, down_s=4)
        world.run_for(seconds=3)
    left_at: dict[str, float] = {}
    for at, key, owner in world.owner_changes:
        if at > since and owner is None:
            left_at[key] = at
        elif at > since:
            assert at - left_at[key] <= 4 + 3 * TICK_S  # `down_s`, plus a few ticks
    assert len(left_at) == 20


def test_simultaneous_announced_restarts_keep_every_shard() -> None:
    world = settled_fleet(executors=5, shards=20)
    before = world.owners
    for member in world.executors.values():
        member.announce_leaving(back_within_s=20)
    world.run_for(seconds=1)
    for name in world.executors:
        world.stop_and_leave(name)
    world.run_for(seconds=6)
    assert set(world.owners.values()) == {None}
    for member in world.executors.values():
        member.start_again("v2")
    world.run_until_settled(within_s=3)
    assert world.owners == before


@pytest.mark.parametrize("together", [1, 2])
@pytest.mark.parametrize("gap_s", [2, 12])
def test_a_rolling_deploy_moves_shards_only_from_restarting_to_upgraded_executors(
    together: int, gap_s: float
) -> None:
    world = settled_fleet(executors=8, shards=40)
    names = sorted(world.executors)
    for at in range(0, len(names), together):
        leaving, since = names[at : at + together], world.now
        upgraded = set(names[:at])
        for name in leaving:
            world.executors[name].announce_leaving()
        world.run_until(lambda w: not any(w.namespace.owned(name) for name in leaving), within_s=30)  # noqa: B023
        for name in leaving:
            world.stop_and_leave(name)
        world.run_for(seconds=3)
        for name in leaving:
            world.executors[name].start_again("v2")
        world.run_for(gap_s)
        # The last group ends the mix of versions, after which the balancer may move any shard.
        if at + together < len(names):
            changes = owner_changes(world, since)
            assert {source for _, _, source, _ in changes} <= set(leaving)
            # No shard moves twice.
            assert len({key for _, key, _, _ in changes}) == len(changes)
            assert {target for *_, target in changes} <= (upgraded or set(names))
    world.run_for(seconds=60)
    assert is_balanced(world)


@pytest.mark.parametrize("seed", range(8))
def test_leader_changes_during_a_deploy_add_no_moves(seed: int) -> None:
    rng = random.Random(seed)
    world = settled_fleet(
        executors=6,
        shards=24,
        policy=fast_balancing_policy(Policy(handoff=HandoffPolicy(warmup=seed % 2 == 0))),
    )
    upgraded: set[str] = set()
    for name in sorted(world.executors):
        since, back_within_s = world.now, rng.choice((0.0, 25.0))
        world.executors[name].announce_leaving(back_within_s)
        run_with_elections(world, rng)
        world.run_until(
            lambda w: w.namespace.executors[name].profile.status == "leaving",  # noqa: B023
            within_s=5,
        )
        if not back_within_s:
            world.run_until(lambda w: not w.namespace.owned(name), within_s=30)  # noqa: B023
        world.stop_and_leave(name)
        run_with_elections(world, rng)
        world.executors[name].start_again("v2")
        run_with_elections(world, rng)
        world.run_until(lambda w: name in w.namespace.executors, within_s=5)  # noqa: B023
        changes = owner_changes(world, since)
        assert {source for _, _, source, _ in changes} <= {name}
        # An announced restart moves nothing.
        assert not changes or back_within_s == 0.0
        if {target for *_, target in changes} - upgraded:
            # The old version gets shards only once each upgraded executor holds 1.2 fair
            # shares, which is 5 shards.
            assert all(world.shard_counts[name] >= 5 for name in upgraded)
        upgraded.add(name)
        if len(upgraded) == len(world.executors) - 1:
            break  # restarting the last one would end the mix of versions


def run_with_elections(world: World, rng: random.Random) -> None:
    """Run for a few seconds, possibly with a leader change."""
    world.run_for(seconds=rng.choice((0.1, 0.5, 2.0)))
    if rng.random() < 0.5:
        world.lose_leader()
        world.run_for(seconds=rng.choice((0.1, 1.0, 3.0)))
        world.elect_leader()
        world.run_for(seconds=rng.choice((0.1, 0.5, 2.0)))


def test_a_rollback_moves_shards_to_the_previous_version() -> None:
    world = settled_fleet(executors=6, shards=30)
    for name in ("e1", "e2"):
        restart_gracefully(world, name, "v2", back_within_s=0, down_s=2)
    restart_gracefully(world, "e1", "v1", back_within_s=0, down_s=2)
    since = world.now
    restart_gracefully(world, "e2", "v1", back_within_s=0, down_s=2)
    # e2 was the last executor on v2. Its shards went to the others, which run v1.
    assert "e2" not in {target for *_, target in owner_changes(world, since)}
    assert owner_changes(world, since) != []
    world.run_for(seconds=60)
    assert is_balanced(world)


def test_one_upgraded_executor_does_not_get_all_lost_shards() -> None:
    world = settled_fleet(executors=10, shards=100, policy=NO_BALANCING)
    restart_gracefully(world, "e1", "v2", back_within_s=20, down_s=2)
    world.run_for(seconds=2)
    # Six executors will be left for the 100 shards.
    fair = 100 / 6
    for name in ("e7", "e8", "e9", "e10"):
        world.executors[name].is_alive = False
    world.run_until(lambda w: len(w.namespace.executors) == 6, within_s=20)
    world.run_until_settled(within_s=5)
    counts = world.shard_counts
    # The upgraded e1 is preferred, but only up to twice its fair share.
    assert fair < counts.pop("e1") <= 2 * fair + 1
    assert max(counts.values()) - min(counts.values()) <= 1


def test_mixed_versions_pause_balancing_up_to_the_hold_limit() -> None:
    world = settled_fleet(
        executors=4, shards=40, policy=replace(fast_balancing_policy(), mixed_version_hold_s=60)
    )
    world.add_executor("e5").version = "v2"
    since = world.now
    world.run_for(seconds=59)
    soft = world.soft_state
    assert soft.balancer.last_pass is not None
    assert soft.balancer.last_pass.skipped == "mixed_versions"
    assert owner_changes(world, since) == []
    world.run_for(seconds=60)
    assert is_balanced(world)
    # After the hold, the canary is no longer preferred: lost shards go to every executor.
    since = world.now
    world.executors["e1"].is_alive = False
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=20)
    assert {target for *_, target in owner_changes(world, since)} == {"e2", "e3", "e4", "e5"}


def test_changing_versions_do_not_pause_balancing_forever() -> None:
    """Executors of alternating versions join for twice the hold limit, yet shards move."""
    world = settled_fleet(
        executors=4, shards=40, policy=replace(fast_balancing_policy(), mixed_version_hold_s=60)
    )
    world.add_executor("e5").version = "v2"
    since = world.now
    for number in range(12):
        world.run_for(seconds=10)
        world.add_executor(f"x{number}").version = ("v1", "v2")[number % 2]
    assert owner_changes(world, since) != []


def test_a_restarting_executor_counts_as_its_previous_version() -> None:
    """While e2 (v1) is away, versions are still mixed, so the empty e3 is not filled."""
    world = settled_fleet(executors=2, shards=12)
    restart_gracefully(world, "e1", "v2", back_within_s=20, down_s=2)
    world.add_executor("e3").version = "v2"
    world.executors["e2"].announce_leaving(back_within_s=20)
    world.run_for(seconds=1)
    world.stop_and_leave("e2")
    since = world.now
    world.run_for(seconds=10)
    assert world.leader_commands(commands.StartHandoffs, since) == []


# Executors that return late or never.


def test_shards_of_an_executor_that_returns_late_move_once() -> None:
    world = settled_fleet(executors=3, shards=12)
    since = world.now
    world.executors["e1"].announce_leaving(back_within_s=6)
    world.run_for(seconds=1)
    world.stop_and_leave("e1")
    took_s = world.run_until(lambda w: None not in w.owners.values(), within_s=20)
    assert took_s == pytest.approx(6, abs=3 * TICK_S)
    world.run_for(seconds=30)
    assert len(owner_changes(world, since)) == 4  # the shards of e1
    world.executors["e1"].start_again("v1")
    world.run_for(seconds=60)
    assert is_balanced(world)


def test_shards_kept_for_a_restart_are_not_moved() -> None:
    world = settled_fleet(executors=3, shards=12)
    # Overload e1, so that the balancer would move its shards if it were not restarting.
    for key in world.owners:
        world.apply_command(commands.MoveShard(namespace=NS, key=key, target="e1", at_ms=0))
    world.run_for(3 * TICK_S)
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.tick()
    since = world.now
    assert world.shard_counts["e1"] >= 10
    world.run_for(seconds=30)
    assert world.leader_commands(commands.StartHandoffs, since) == []


def test_the_announced_return_time_is_capped_by_the_policy() -> None:
    world = settled_fleet(
        executors=3, shards=12, policy=replace(fast_balancing_policy(), return_window_s=5)
    )
    world.executors["e1"].announce_leaving(back_within_s=600)
    world.run_for(seconds=1)
    world.stop_and_leave("e1")
    took_s = world.run_until(lambda w: None not in w.owners.values(), within_s=20)
    assert took_s == pytest.approx(5, abs=3 * TICK_S)


# The shards wait for the longer of the reservation and the lease.
@pytest.mark.parametrize(("back_within_s", "owned_after_s"), [(20.0, 20.0), (6.0, LEASE_EXPIRY_S)])
def test_a_reservation_after_a_crash_while_leaving_counts_from_the_last_heartbeat(
    back_within_s: float, owned_after_s: float
) -> None:
    world = settled_fleet(executors=3, shards=12)
    member = world.executors["e1"]
    member.announce_leaving(back_within_s)
    world.tick()
    member.is_alive = False
    took_s = world.run_until(
        lambda w: "e1" not in w.namespace.executors and None not in w.owners.values(), within_s=40
    )
    assert took_s == pytest.approx(owned_after_s, abs=5 * TICK_S)


def test_an_executor_that_crashed_while_leaving_and_returns_in_time_keeps_its_shards() -> None:
    world = settled_fleet(executors=3, shards=12)
    before = world.owners
    member = world.executors["e1"]
    member.announce_leaving(back_within_s=25)
    world.tick()
    member.is_alive = False
    world.run_for(seconds=15)
    assert list(world.namespace.reservations) == ["e1"]
    member.start_again("v1")
    world.run_until_settled(within_s=3)
    assert world.owners == before


def test_a_new_leader_restarts_the_reservation_window() -> None:
    world = settled_fleet(executors=3, shards=12)
    world.executors["e1"].announce_leaving(back_within_s=8)
    world.run_for(seconds=1)
    world.stop_and_leave("e1")
    world.run_for(seconds=5)
    world.elect_leader()
    took_s = world.run_until(lambda w: not w.namespace.reservations, within_s=20)
    assert took_s == pytest.approx(8, abs=3 * TICK_S)


def test_a_leader_stall_extends_reservations() -> None:
    world = settled_fleet(executors=3, shards=12)
    world.executors["e1"].announce_leaving(back_within_s=8)
    world.run_for(seconds=1)
    world.stop_and_leave("e1")
    world.run_for(seconds=5)
    assert world.controller is not None
    world.controller.record_stall(10)
    took_s = world.run_until(lambda w: not w.namespace.reservations, within_s=20)
    assert took_s == pytest.approx(13, abs=3 * TICK_S)  # the 3 s that were left, plus the stall


@pytest.mark.parametrize("action", [cmd.drain("e1"), cmd.evict("e1")], ids=["drain", "evict"])
def test_an_operator_action_places_reserved_shards_at_once(action: commands.Command) -> None:
    world = settled_fleet(executors=3, shards=12)
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.run_for(seconds=1)
    world.stop_and_leave("e1")
    world.run_for(seconds=1)
    world.apply_command(action)
    assert world.run_until(lambda w: None not in w.owners.values(), within_s=5) <= 2 * TICK_S
    # The reservation is already gone.
    assert isinstance(world.state.apply(cmd.end_reservation("e1")), commands.Refused)


def test_a_drain_moves_shards_kept_for_a_restart() -> None:
    world = settled_fleet(executors=3, shards=12)
    world.executors["e1"].announce_leaving(back_within_s=20)
    world.run_for(seconds=5)
    # While it waits for its restart, e1 gets no new shards and keeps its own.
    assert world.executor_status("e1") == "cordoned"
    assert len(world.namespace.owned("e1")) == 4
    world.apply_command(cmd.drain("e1"))
    world.run_until(lambda w: w.executor_status("e1") == "drained", within_s=5)


# Regression cases.


def test_load_is_balanced_within_a_minute_after_two_restarts() -> None:
    world = settled_fleet(executors=2, shards=12)
    restart_gracefully(world, "e1", "v1", back_within_s=0, down_s=3)
    assert world.shard_counts == {"e1": 0, "e2": 12}
    world.run_for(seconds=5)
    restart_gracefully(world, "e2", "v1", back_within_s=0, down_s=3)
    assert world.shard_counts["e1"] == 12
    world.run_for(seconds=60)
    assert world.shard_counts == {"e1": 6, "e2": 6}


def test_a_returning_executor_is_not_treated_as_empty() -> None:
    world = settled_fleet(executors=3, shards=30)
    before, since = world.owners, world.now
    restart_gracefully(world, "e2", "v1", back_within_s=20, down_s=8)
    world.run_for(seconds=90)
    assert world.owners == before
    assert owner_changes(world, since) == []


def test_large_shards_that_move_in_do_not_move_straight_out_again() -> None:
    policy = fast_balancing_policy(cooldown_s=0.0, move_budget_ratio=1.0)
    world = settled_fleet(executors=3, shards=24, policy=policy, k0=6.0, k1=6.0, k2=5.0).run_for(
        seconds=60
    )
    since = world.now
    world.add_executor("e4").version = "v1"
    world.run_for(seconds=120)
    changes = owner_changes(world, since)
    # No shard moves twice, a large one moves to e4, and none leaves it.
    assert len({key for _, key, _, _ in changes}) == len(changes)
    assert {key for _, key, _, target in changes if target == "e4"} & {"0", "1", "2"}
    assert "e4" not in {source for *_, source, _ in changes}


def test_handoffs_leave_no_shard_unowned_and_the_last_executor_keeps_its_shards() -> None:
    world = settled_fleet(executors=3, shards=12)
    since = world.now
    world.executors["e1"].announce_leaving()
    world.run_until(lambda w: w.executor_status("e1") == "drained", within_s=5)
    assert None not in world.new_owners_since(since)
    world.apply_command(cmd.drain("e2"))
    world.run_until(lambda w: w.executor_status("e2") == "drained", within_s=5)
    since = world.now
    world.executors["e3"].announce_leaving()
    world.run_for(seconds=20)
    assert world.shards_moved_since(since) == []
    assert set(world.owners.values()) == {"e3"}
    assert all(world.executors_running(key) == ["e3"] for key in world.owners)


# Newcomers.


def projected_load(world: World, name: str) -> float:
    """The executor's load, including incoming handoffs."""
    keys = {*world.namespace.owned(name), *world.namespace.incoming(name)}
    return sum(world.load_of(key) or 0.0 for key in keys)


BUDGET_WINDOW_S = fast_balancing_policy().balancer.budget_window_s


def run_within_load_limit(
    world: World, name: str, seconds: float, allowed: Callable[[int], float]
) -> None:
    """Run, and assert that the executor's load is at most `allowed(n)` in budget window n."""
    started_at = world.now
    while world.now - started_at < seconds:
        world.tick()
        window = int((world.now - started_at) // BUDGET_WINDOW_S) + 1
        assert projected_load(world, name) <= allowed(window) + 1e-6, f"in window {window}"


def test_a_late_joiner_gains_a_quarter_of_its_share_per_window() -> None:
    world = settled_fleet(
        executors=3,
        shards=60,
        policy=fast_balancing_policy(move_budget_ratio=1.0, max_in_flight_per_executor=60),
    )
    world.add_executor("e4").version = "v1"
    # Its fair share is 60 / 4 = 15.
    run_within_load_limit(
        world, "e4", 4 * BUDGET_WINDOW_S, lambda window: min(1.0, window / 4) * 15
    )
    assert projected_load(world, "e4") >= 11  # about three quarters of it
    world.run_for(seconds=60)
    assert is_balanced(world)


def test_a_newcomer_gets_one_shard_per_window_even_if_that_exceeds_a_quarter_of_its_share() -> None:
    world = settled_fleet(
        executors=2, shards=6, policy=fast_balancing_policy(move_budget_ratio=1.0)
    )
    world.add_executor("e3").version = "v1"
    world.run_for(BUDGET_WINDOW_S - TICK_S)
    assert world.shard_counts["e3"] == 1
    world.run_for(BUDGET_WINDOW_S)
    assert world.shard_counts["e3"] == 2


def test_idle_shards_ramp_up_too() -> None:
    policy = fast_balancing_policy(move_budget_ratio=1.0, max_in_flight_per_executor=60)
    world = World(executors=1, shards=60, policy=policy, load_of=lambda _key: 0.0)
    world.run_until_settled().run_for(seconds=30)
    world.add_executor("e2")
    for most in (8, 15, 23):  # quarters of its fair share of 30, rounded up
        world.run_for(BUDGET_WINDOW_S - TICK_S)
        assert most - 4 <= world.shard_counts["e2"] <= most
        world.tick()


def test_lost_shards_go_to_a_newcomer_once_the_others_are_full() -> None:
    world = settled_fleet(executors=4, shards=40, policy=NO_BALANCING)
    world.executors["e1"].is_alive = False
    world.run_for(LEASE_EXPIRY_S - 3)
    world.add_executor("e5").version = "v1"
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=5)
    world.run_until_settled(within_s=2)
    # The others take up to 1.2 times their fair share of 10.
    assert world.shard_counts == {"e2": 12, "e3": 12, "e4": 12, "e5": 4}


def test_a_newcomer_gets_all_shards_if_no_other_executor_is_left() -> None:
    world = settled_fleet(executors=1, shards=12, policy=NO_BALANCING)
    world.executors["e1"].is_alive = False
    world.run_for(LEASE_EXPIRY_S - 3)
    world.add_executor("e2")
    world.run_until_settled(within_s=10)
    assert world.shard_counts == {"e2": 12}


def test_newcomers_exceed_their_ramp_before_others_hold_twice_their_share() -> None:
    world = settled_fleet(executors=4, shards=60, policy=NO_BALANCING)
    for name in ("e2", "e3"):
        world.executors[name].is_alive = False
    world.run_for(LEASE_EXPIRY_S - 3)
    for number in range(5, 10):
        world.add_executor(f"e{number}").version = "v1"
    world.run_until(lambda w: len(w.namespace.executors) == 7, within_s=10)
    world.run_until_settled(within_s=5)
    counts = world.shard_counts
    # Seven executors share 60 shards. e1 and e4 are the two that are not newcomers.
    assert counts["e1"] <= 2 * 60 / 7 + 1
    assert counts["e4"] <= 2 * 60 / 7 + 1


def test_executors_that_get_a_lost_heavy_shard_get_no_light_ones_during_a_ramp_up() -> None:
    world = settled_fleet(executors=5, shards=30, policy=NO_BALANCING, k0=80.0, k5=80.0)
    # Both heavy shards are on the executor that is about to crash.
    assert (world.owners["0"], world.owners["5"]) == ("e1", "e1")
    world.add_executor("e6").version = "v1"
    world.run_for(seconds=1)
    before = world.shard_counts
    world.executors["e1"].is_alive = False
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=20)
    world.run_until_settled(within_s=3)
    for new_owner in {world.owners["0"] or "", world.owners["5"] or ""}:
        # The light shards are on other executors.
        assert world.shard_counts[new_owner] == before[new_owner] + 1


def test_a_new_leader_treats_empty_executors_as_newcomers() -> None:
    world = settled_fleet(executors=4, shards=40, policy=NO_BALANCING)
    world.add_executor("e5").version = "v1"
    world.run_for(seconds=1)
    world.elect_leader()
    world.run_for(seconds=1)
    world.executors["e1"].is_alive = False
    world.run_until(lambda w: "e1" not in w.namespace.executors, within_s=20)
    world.run_until_settled(within_s=2)
    # The lease took just over two windows to expire, so e5 is in its third window. Each allows
    # a quarter of its fair share of 10.
    assert 0 < world.shard_counts["e5"] <= 0.25 * 3 * 10


def test_executors_present_at_the_first_placement_have_no_ramp() -> None:
    world = World(executors=2, shards=12, policy=NO_BALANCING)
    world.run_until_settled()
    assert world.controller is not None
    arrivals = world.soft_state.rollout.arrivals
    assert set(arrivals.values()) == {None}  # None: no ramp-up
    world.executors["e1"].is_alive = False
    world.run_for(seconds=20)
    # The record of a lost executor is dropped.
    assert list(world.soft_state.rollout.arrivals) == [("e2", "e2-1")]


def test_an_executor_that_gets_its_reserved_shards_back_has_no_ramp() -> None:
    world = settled_fleet(executors=3, shards=30)
    restart_gracefully(world, "e1", "v1", back_within_s=20, down_s=2)
    world.run_until_settled(within_s=3)
    # Every shard is at its first owner, or was returned to it.
    assert {shard.cause for shard in world.namespace.shards.values()} == {
        Cause.PLACED,
        Cause.RESTART,
    }
    assert world.controller is not None
    arrivals = world.soft_state.rollout.arrivals
    assert arrivals["e1", "e1-2"] is None  # None: no ramp-up


@pytest.mark.parametrize(
    ("load", "capacity", "count"),
    [(None, 1.0, 12), (1.0, 1.0, 12), (1.0, 11.0, 11)],
    ids=["no loads", "undeclared capacity", "declared capacity"],
)
def test_a_canary_is_limited_by_its_share_and_its_declared_capacity(load, capacity, count):
    """15 shards move, and the canary's fair share is 10. It is preferred up to 1.2 shares.

    A capacity of 1.0 means that none was declared.
    """
    world = World(executors=4, shards=30, load_of=lambda _: load)
    for member in world.executors.values():
        member.version, member.capacity = "v1", capacity
    canary = world.run_until_settled().run_for(seconds=5).add_executor("canary")
    canary.version, canary.capacity = "v2", capacity
    world.run_for(seconds=1)
    for name in ("e1", "e2"):
        world.executors[name].announce_leaving()
    assert world.run_for(seconds=3).shard_counts["canary"] == count
