"""The controller tells poison shards from other causes of crashes, and parks only the former.

A crash adds a strike to every shard of the executor. The suspects are then spread over the fleet,
so each further crash narrows them down. `World` runs the real controller against simulated
executors (`members`) in virtual time, and checks at every tick that no shard runs twice. A
simulated supervisor restarts each crashed process after `after_s`. With `proves_predecessor_dead`,
the new process holds the old one's lock file, and need not wait for its lease.

`run_until` and `run_until_settled` (until every shard runs) fail after `within_s`, so calling them
is a check. Strikes expire once a shard has run for `STRIKE_TTL_S` without a new one.

`namespace.strikes` holds the keys of the shards that have strikes, and a shard's own `strikes`
lists them. `fails_to_start` names the shards that an executor cannot start. The policy's
`poison_threshold` (3 by default) is the fewest strikes for which a shard is parked, and None turns
the detection off. `CrashTracker` is the leader's in-memory record of recent crashes.
"""

from dataclasses import replace
from math import ceil, log

import pytest

from coordinator.core import commands
from coordinator.core.controller.health import assess_crash
from coordinator.core.controller.poison import count_parked, count_suspected
from coordinator.core.model.policy import BalancerMode, Policy
from coordinator.core.model.shard import ShardState
from coordinator.core.model.types import ExecutorStatus
from coordinator.core.rules.poison import STRIKES_MAX
from coordinator.core.state.poison import STRIKE_TTL_S
from coordinator.core.tracking.failures.crashes import CRASHES_MAX, NO_CRASH, CrashTracker
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import NS
from tests.core.controller_world import World, fast_balancing_policy

pytestmark = pytest.mark.long

SHORT_LEASE = fast_balancing_policy(
    Policy(lease_ttl_s=4.0, heartbeat_interval_s=1.0, initial_hold_s=1.0)
)
NO_BALANCING = replace(SHORT_LEASE, balancer=replace(SHORT_LEASE.balancer, mode=BalancerMode.OFF))


def supervised_world(
    executors: int,
    shards: int,
    *,
    after_s: float = 0.5,
    proves_predecessor_dead: bool = True,
    policy: Policy = NO_BALANCING,
) -> World:
    world = World(executors=executors, shards=shards, policy=policy)
    for member in world.executors.values():
        member.restarts_after_s, member.proves_predecessor_dead = after_s, proves_predecessor_dead
    return world.run_until_settled()


def poison(world: World, *keys: str) -> None:
    """Make these shards crash any executor that runs or starts them."""
    for member in world.executors.values():
        member.crashes_on_start = set(keys)
        if any(key in member.running for key in keys):
            member.crash(world.now)


def deaths(world: World) -> int:
    return sum(member.deaths for member in world.executors.values())


def parked_keys(world: World) -> list[str]:
    return [
        key for key, record in world.namespace.shards.items() if record.state is ShardState.PARKED
    ]


def crashes_max(executors: int, shards: int, threshold: int = 3) -> int:
    """The most crashes that identifying one poison shard may take.

    After the first crash, each one divides the suspects by `executors`, until at most 0.1 healthy
    shards are expected to match by chance.
    """
    return max(threshold, ceil(log(10 * shards, executors)) + 1)


# Each fleet gives the number of executors, the number of shards, and `proves_predecessor_dead`.
FLEETS = [(2, 64, True), (2, 64, False), (3, 90, True), (5, 150, False), (12, 144, True)]
LARGE_FLEETS = [(2, 1000), (3, 1000), (5, 1000), (10, 1000), (20, 1000), (50, 1000)]


@pytest.mark.parametrize(
    ("executors", "shards", "proves_predecessor_dead"),
    [
        *FLEETS,
        *(
            pytest.param(*fleet, proves, marks=pytest.mark.slow)
            for fleet in LARGE_FLEETS
            for proves in (True, False)
        ),
    ],
)
def test_one_poison_shard_is_found_within_the_bound_and_nothing_else_is_parked(
    executors: int,
    shards: int,
    proves_predecessor_dead: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    world = supervised_world(executors, shards, proves_predecessor_dead=proves_predecessor_dead)
    poison(world, "7")
    world.run_until(lambda w: bool(parked_keys(w)), within_s=120)
    assert parked_keys(world) == ["7"]
    assert deaths(world) <= crashes_max(executors, shards)
    world.run_until_settled()
    world.run_for(seconds=20)
    assert parked_keys(world) == ["7"]
    assert world.namespace.shards["7"].note.startswith("poison: present at")


@pytest.mark.parametrize("proves_predecessor_dead", [True, False])
def test_poison_is_found_by_bisection_when_one_executor_is_up_at_a_time(
    proves_predecessor_dead: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    world = supervised_world(
        executors=2, shards=40, after_s=15.0, proves_predecessor_dead=proves_predecessor_dead
    )
    poison(world, "7")
    world.run_until(lambda w: bool(parked_keys(w)), within_s=200)
    assert parked_keys(world) == ["7"]
    # Crashes this far apart need evidence that is 100 times stronger.
    assert deaths(world) <= crashes_max(executors=2, shards=100 * 40)
    world.run_until_settled()


def test_a_single_executor_parks_nothing() -> None:
    world = supervised_world(executors=1, shards=8)
    poison(world, "7")
    world.run_for(seconds=90)
    assert world.executors["e1"].deaths >= 5
    assert parked_keys(world) == []


def keys_with_strikes(world: World) -> list[str]:
    return sorted(world.namespace.strikes)


def crash(world: World, name: str) -> None:
    world.executors[name].crash(world.now)


@pytest.mark.parametrize("executors", [2, 3, 8, pytest.param(20, marks=pytest.mark.slow)])
@pytest.mark.parametrize("proves_predecessor_dead", [True, False])
def test_a_deploy_that_crashes_everywhere_parks_and_moves_nothing(
    executors: int,
    proves_predecessor_dead: bool,  # noqa: FBT001 - a parameter of the test
) -> None:
    world = supervised_world(
        executors=executors, shards=3 * executors, proves_predecessor_dead=proves_predecessor_dead
    )
    before, started_at = world.owners, world.now
    while world.now - started_at < 60:
        for at, name in enumerate(sorted(world.executors)):
            # Each executor crashes every 3 s (30 ticks), all within the same second.
            if world.executors[name].is_alive and round(world.now * 10) % 30 == at % 10:
                crash(world, name)
        world.tick()
    assert deaths(world) >= 10 * executors
    assert parked_keys(world) == []
    world.run_until_settled()
    assert keys_with_strikes(world) == []
    assert world.owners == before


def test_a_fleet_that_dies_at_once_and_comes_back_late_parks_nothing() -> None:
    world = supervised_world(executors=6, shards=30, after_s=20.0)
    for _ in range(3):
        for name in world.executors:
            crash(world, name)
        world.run_for(seconds=40)
    assert parked_keys(world) == []
    world.run_until_settled()


def test_one_crash_of_an_executor_with_five_hundred_shards_parks_and_moves_nothing() -> None:
    world = supervised_world(executors=2, shards=1000)
    since = world.now
    crash(world, "e1")
    world.run_until_settled()
    assert parked_keys(world) == []
    assert len(keys_with_strikes(world)) == 500
    assert world.new_owners_since(since) <= {"e1"}


def test_a_second_crash_of_the_same_executor_spreads_the_suspects() -> None:
    world = supervised_world(executors=4, shards=40)
    owned = [key for key, owner in world.owners.items() if owner == "e1"]
    for _ in range(2):
        crash(world, "e1")
        world.run_until_settled()
    owners = [world.owners[key] for key in owned]
    assert "e1" not in owners  # placement avoids an executor that crashed twice
    # Its ten shards are spread evenly over the three others.
    assert sorted(map(owners.count, ("e2", "e3", "e4"))) == [3, 3, 4]
    assert all(len(world.namespace.shards[key].strikes) == 2 for key in owned)


def test_strikes_are_forgotten_after_a_long_enough_run() -> None:
    world = supervised_world(executors=2, shards=6)
    crash(world, "e1")
    world.run_until_settled()
    world.run_for(STRIKE_TTL_S - 30)
    # The three shards of e1.
    assert len(keys_with_strikes(world)) == 3
    world.run_for(seconds=60)
    assert keys_with_strikes(world) == []


def test_a_new_strike_restarts_the_forgetting_period() -> None:
    def add_strike(at_ms: int) -> None:
        """Crash e1 and give shard "0" to its next incarnation, which `at_ms` also numbers."""
        command = cmd.close_incarnation("e1", incarnation=f"e1-{at_ms - 1}")
        apply_ok(state, replace(command, is_crash=True, at_ms=at_ms))
        apply_ok(state, cmd.join("e1", incarnation=f"e1-{at_ms}"))
        apply_ok(state, cmd.move_shard("0", target="e1"))

    def forget() -> None:
        apply_ok(
            state, commands.ForgetStrikes(namespace=NS, keys=("0",), reason="ran well", at_ms=0)
        )

    def keys_due_to_be_forgotten(now: float) -> list[str]:
        return tracker.scan_expired(namespace_of(state), now)

    state = state_with(executors=1, shards=1)
    tracker = CrashTracker()
    # The period starts at the scan that first sees the newest strike: at 0 s, and then at 300 s.
    for number in range(STRIKES_MAX):
        add_strike(at_ms=2 + number)
    assert keys_due_to_be_forgotten(0.0) == []
    add_strike(at_ms=STRIKES_MAX + 2)  # replaces the oldest strike, so the count is unchanged
    assert keys_due_to_be_forgotten(300.0) == []
    assert keys_due_to_be_forgotten(STRIKE_TTL_S) == []
    assert keys_due_to_be_forgotten(300.0 + STRIKE_TTL_S) == ["0"]
    # It also restarts when the strikes are forgotten and a new one comes between two scans.
    forget()
    add_strike(at_ms=STRIKES_MAX + 3)
    assert keys_due_to_be_forgotten(310.0 + STRIKE_TTL_S) == []
    forget()
    add_strike(at_ms=STRIKES_MAX + 4)  # one strike, as at the last scan
    assert keys_due_to_be_forgotten(320.0 + STRIKE_TTL_S) == []
    assert keys_due_to_be_forgotten(310.0 + 2 * STRIKE_TTL_S) == []
    assert keys_due_to_be_forgotten(320.0 + 2 * STRIKE_TTL_S) == ["0"]


def test_strike_tracking_is_freed_once_no_shard_has_strikes() -> None:
    world = supervised_world(executors=2, shards=6)
    crash(world, "e1")
    world.run_until_settled()
    world.run_for(seconds=30)
    assert world.controller is not None
    tracker = world.soft_state.crashes
    assert len(tracker.newest_strikes) == 3
    forget = commands.ForgetStrikes(
        namespace=NS, keys=tuple(keys_with_strikes(world)), reason="undrained", at_ms=0
    )
    apply_ok(world.state, forget)
    world.run_for(seconds=30)
    assert not tracker.newest_strikes


def test_processes_killed_one_after_the_other_for_a_deploy_lose_no_shard() -> None:
    world = supervised_world(executors=6, shards=60)
    since = world.now
    for name in sorted(world.executors):
        crash(world, name)
        world.run_for(seconds=10)
    assert parked_keys(world) == []
    assert world.shards_moved_since(since) == []
    world.run_until_settled()
    assert set(world.shard_counts.values()) == {10}


@pytest.mark.parametrize(
    ("executors", "crashing"), [(2, 1), (5, 1), (6, 2), pytest.param(12, 3, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("every_ticks", [17, 40])
def test_executors_that_always_crash_park_no_shard(
    executors: int, crashing: int, every_ticks: int
) -> None:
    world = supervised_world(executors=executors, shards=12 * executors)
    started_at = world.now
    while world.now - started_at < 85:
        for at in range(crashing):
            name = f"e{at + 1}"
            # Each crashes once per `every_ticks`, five ticks after the previous executor.
            if world.executors[name].is_alive and round(world.now * 10) % every_ticks == 5 * at:
                crash(world, name)
        world.tick()
    assert world.executors["e1"].deaths >= 20
    assert parked_keys(world) == []


def test_a_leaving_executor_does_not_count_as_crashed() -> None:
    world = World(executors=3, shards=9, policy=NO_BALANCING).run_until_settled()
    for name in ("e1", "e2"):
        member = world.executors[name]
        member.status = ExecutorStatus.LEAVING
        member.hangs_stopping = set(member.running)
        world.run_for(seconds=3)
        crash(world, name)
        world.run_for(seconds=10)
    world.run_until_settled()
    assert keys_with_strikes(world) == []


def test_two_poison_shards_are_both_found() -> None:
    world = supervised_world(executors=12, shards=120)
    poison(world, "7")
    world.run_for(seconds=1)
    poison(world, "7", "90")
    world.run_until(lambda w: len(parked_keys(w)) == 2, within_s=300)
    assert sorted(parked_keys(world)) == ["7", "90"]
    world.run_until_settled()


def test_a_new_leader_continues_from_the_stored_strikes() -> None:
    world = supervised_world(executors=5, shards=150)
    poison(world, "7")
    world.run_until(lambda w: len(w.namespace.shards["7"].strikes) == 3, within_s=60)
    world.lose_leader()
    world.run_for(seconds=1)
    world.elect_leader()
    world.run_until(lambda w: bool(parked_keys(w)), within_s=60)
    assert parked_keys(world) == ["7"]
    # The election may cost one crash.
    assert deaths(world) <= crashes_max(executors=5, shards=150) + 1


def test_an_unparked_poison_shard_is_found_again() -> None:
    world = supervised_world(executors=5, shards=50)
    poison(world, "7")
    world.run_until(lambda w: bool(parked_keys(w)), within_s=60)
    world.run_until_settled()
    # While the shard is still poison, it is parked again.
    world.apply_command(cmd.unpark("7"))
    assert not world.namespace.shards["7"].strikes
    world.run_until(lambda w: bool(parked_keys(w)), within_s=60)
    # Once it is repaired, it stays unparked.
    for member in world.executors.values():
        member.crashes_on_start = set()
    world.run_until_settled()
    world.apply_command(cmd.unpark("7"))
    world.run_until_settled()
    assert parked_keys(world) == []


def test_without_a_threshold_nothing_is_counted() -> None:
    world = supervised_world(
        executors=3, shards=9, policy=replace(NO_BALANCING, poison_threshold=None)
    )
    poison(world, "7")
    world.run_for(seconds=30)
    assert parked_keys(world) == []
    assert keys_with_strikes(world) == []


def test_a_shard_that_no_executor_can_start_is_parked() -> None:
    world = World(executors=3, shards=12, policy=NO_BALANCING)
    for member in world.executors.values():
        member.fails_to_start = {"7"}
    world.run_until(lambda w: bool(parked_keys(w)), within_s=30)
    assert parked_keys(world) == ["7"]
    assert world.namespace.shards["7"].note.startswith("poison: present at 4 failed starts")
    world.run_until_settled()


def test_shards_that_all_fail_to_start_are_not_parked() -> None:
    world = World(executors=3, shards=12, policy=NO_BALANCING)
    for member in world.executors.values():
        member.fails_to_start = set(map(str, range(12)))
    world.run_for(seconds=60)
    assert parked_keys(world) == []
    for member in world.executors.values():
        member.fails_to_start = set()
    world.run_until_settled()


def test_the_balancer_does_not_hide_poison() -> None:
    world = supervised_world(executors=5, shards=150, policy=SHORT_LEASE)
    world.run_for(seconds=30)
    poison(world, "7")
    world.run_until(lambda w: bool(parked_keys(w)), within_s=120)
    assert parked_keys(world) == ["7"]


def test_remembered_crashes_are_bounded_and_unique() -> None:
    state = state_with(executors=2, shards=4)
    tracker = CrashTracker()
    for number in range(CRASHES_MAX + 5):
        for _ in range(2):  # the same incarnation twice
            tracker.record_crash(namespace_of(state), "e1", f"e1-{number}", float(number) / 100)
    assert len(tracker) == CRASHES_MAX
    tracker.record_crash(namespace_of(state), "e1", "e1-x", STRIKE_TTL_S * 3)
    assert len(tracker) == 1  # the old ones have expired


def test_a_crash_during_a_mass_failure_is_not_counted() -> None:
    state = state_with(executors=6, shards=12)
    raised = commands.RaiseMassFailure(namespace=NS, silent=3, total=6, executors=(), at_ms=0)
    assert CrashTracker().record_crash(namespace_of(state), "e1", "e1-1", 10.0).is_crash
    apply_ok(state, raised)
    assert CrashTracker().record_crash(namespace_of(state), "e1", "e1-1", 10.0) == NO_CRASH


def test_unknown_evicted_waiting_and_leaving_incarnations_do_not_count_as_crashed() -> None:
    state = state_with(executors=3, shards=6)
    soft = SoftState(namespace_of(state), 0.0)

    def counts_as_crash(executor: str, incarnation: str) -> bool:
        return assess_crash(namespace_of(state), soft, executor, incarnation, 10.0).is_crash

    assert not counts_as_crash("nobody", "1")
    assert not counts_as_crash("e1", "e1-7")
    apply_ok(state, cmd.evict("e1"))
    assert not counts_as_crash("e1", "e1-1")
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    assert not counts_as_crash("e2", "e2-2")  # still waits for its predecessor
    soft.reports.leaving.add(("e2", "e2-1"))
    assert not counts_as_crash("e2", "e2-1")
    assert counts_as_crash("e3", "e3-1")


def test_suspects_are_counted_until_they_are_parked() -> None:
    world = supervised_world(executors=3, shards=30)
    assert count_suspected(world.namespace) == 0
    poison(world, "7")
    world.run_until(lambda w: len(w.namespace.shards["7"].strikes) == 3, within_s=60)
    assert count_suspected(world.namespace) >= 1
    world.run_until(lambda w: bool(parked_keys(w)), within_s=60)
    assert "7" in parked_keys(world)
    assert count_parked(world.namespace) == 1
    world.apply_command(cmd.set_policy(replace(NO_BALANCING, poison_threshold=None)))
    assert count_suspected(world.namespace) == 0
