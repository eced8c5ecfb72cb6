"""An executor that keeps crashing gets no shards while the others have room, whatever its names.

`World` runs the real controller against simulated executors in virtual time. e1 runs on the host
h-e1, and so on. A `Worker` is a supervisor's slot, whose processes are called e1, e1.2, e1.3 and so
on, unless it has a fixed name.
"""

from dataclasses import dataclass, replace

import pytest

from coordinator.core.commands import ParkPoison
from coordinator.core.failures.decisions.poison import _awaits_other_executor
from coordinator.core.failures.decisions.readiness import backoff_cause
from coordinator.core.failures.decisions.suspects import _needs_trial
from coordinator.core.failures.health.exclusions import DELAYS, Fault
from coordinator.core.failures.trackers import successions
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import Pool
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.model.shard import Fate, Strike, StrikeKind, poison_note
from coordinator.core.model.types import Incarnation
from coordinator.core.ownership.decisions.membership import record_exit
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.holds import list_holds
from coordinator.core.state.poison import STRIKE_TTL_S
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy
from tests.core.placement.pools_and_ceilings import (
    change_policy,
    hold_messages,
    world_with_executors,
)

both_kinds_of_name = pytest.mark.parametrize("has_fixed_name", [False, True])


@dataclass
class Worker:
    world: World
    name: str
    has_fixed_name: bool = False
    has_lock: bool = True
    starts: int = 1

    @property
    def process(self):
        return self.world.executors[self.name]

    @property
    def shards(self):
        return len(self.world.namespace.owned(self.name))

    def start(self, version=""):
        """Start the next process, which reports the exit of the last one if it has a lock."""
        world, old = self.world, self.process
        if self.has_fixed_name:
            old.version = version
            old.restart(is_proven_dead=self.has_lock)
            return
        self.starts += 1
        self.name = f"{old.name.partition('.')[0]}.{self.starts}"
        new = world.add_executor(self.name, old.profile.host)
        new.capacity, new.zone, new.version = old.capacity, old.zone, version
        new.crashes_on_start = old.crashes_on_start
        if self.has_lock:
            report_exit(world, old.name)

    def crash(self, times=1, *, uptime_s=20.0, down_s=1.0):
        """Each new process runs for `uptime_s`, also the last."""
        for _ in range(times):
            self.world.crash(self.name)
            self.world.run_for(down_s)
            self.start()
            self.world.run_for(uptime_s)
        return self


def report_exit(world, name):
    exited = Incarnation(name, world.executors[name].incarnation)
    record_exit(world.namespace, world.soft_state, exited, world.now, world.wall_ms)
    world.wake()


def fleet(capacities=(None,) * 4, *, shards=24, host="", **policy_fields):
    """Each shard has a load of 1. A capacity of None is not declared."""
    world = World(executors=0, shards=shards, policy=fast_balancing_policy(Policy(**policy_fields)))
    world.load_of = lambda _key: 1.0
    for number, capacity in enumerate(capacities, 1):
        executor = world.add_executor(f"e{number}", host)
        executor.capacity = capacity or executor.capacity
    return world.run_until_settled().run_for(15)


def excluded(world):
    """The living executors that are backed off."""
    names = backed_off(world.namespace, world.soft_state, world.now)
    return {name for name in names if world.executors[name].is_alive}


def parked(world):
    return [key for key, shard in world.namespace.shards.items() if shard.fate is Fate.PARKED]


def supervise(world, workers, until, within_s=300):
    """Restart each dead process after a second."""

    def restart_and_check(_world):
        for worker in workers:
            if not worker.process.is_alive and world.now >= worker.process.crashed_at + 1:
                worker.start()
        return until(world)

    world.run_until(restart_and_check, within_s)


def crash_together(workers, *, times, uptime_s):
    world = workers[0].world
    for _ in range(times):
        world.crash(*(worker.name for worker in workers))
        world.run_for(1)
        for worker in workers:
            worker.start()
        world.run_for(uptime_s)


def poison(world, key="7"):
    for executor in world.executors.values():
        executor.crashes_on_start = {key}
    world.crash(world.owners[key])


# Successors.


@pytest.mark.heavy
@both_kinds_of_name
@pytest.mark.parametrize("host", ["", "shared"])
@pytest.mark.parametrize("has_lock", [True, False])
@pytest.mark.parametrize("uptime_s", [3, 20])
def test_a_worker_that_keeps_crashing_gets_no_shards(has_fixed_name, host, has_lock, uptime_s):
    world = fleet(host=host)
    worker = Worker(world, "e1", has_fixed_name, has_lock).crash(8, uptime_s=uptime_s)
    since = world.now
    worker.crash(5, uptime_s=uptime_s)
    assert world.shards_moved_since(since) == []
    assert [world.shard_counts[name] for name in ("e2", "e3", "e4")] == [8, 8, 8]
    assert excluded(world) == {worker.name}


@pytest.mark.parametrize("has_lock", [True, False])
def test_one_crash_backs_nobody_off(has_lock):
    worker = Worker(fleet(), "e1", has_lock=has_lock).crash(uptime_s=45)
    assert (excluded(worker.world), worker.shards) == (set(), 6)


def test_single_crashes_of_neighbours_do_not_add_up():
    world = fleet(host="shared")
    for name in ("e1", "e2", "e3"):
        Worker(world, name).crash()
        assert not world.soft_state.exclusions.active(Fault.CRASHES)


def test_a_worker_that_is_added_beside_a_crashing_one_gets_shards():
    world = fleet(host="shared")
    worker = Worker(world, "e1").crash(2, uptime_s=10)
    world.add_executor("added", "shared")
    worker.world.run_for(5)
    worker.crash(2)
    assert excluded(world) == {worker.name}
    assert world.shard_counts["added"] == 6


@pytest.mark.parametrize("difference", [{"host": "other"}, {"zone": "eu"}])
def test_an_executor_of_another_host_or_pool_is_no_successor(difference):
    world = fleet(pools=(Pool(name="eu", keys=("x",), zones=("eu",)),))
    worker = Worker(world, "e1").crash(2)
    world.crash(worker.name)
    world.run_for(15)
    vars(world.add_executor("new", "h-e1")).update(difference)
    assert world.run_for(3).soft_state.successions.series("new") == "new"
    worker.start()
    assert excluded(world.run_for(3)) == {worker.name}


def test_executors_without_a_host_are_no_successors(monkeypatch):
    profile = type(World(executors=1).executors["e1"]).profile
    hostless = property(lambda executor: replace(profile.fget(executor), host=""))
    monkeypatch.setattr("tests.core.simulated_executor.SimExecutor.profile", hostless)
    assert excluded(Worker(fleet(), "e1").crash(3).world) == set()


def test_a_neighbour_that_restarts_under_its_name_is_no_successor():
    world = fleet(host="shared")
    Worker(world, "e1", has_fixed_name=True).crash(2)
    world.crash("e1")
    world.stop_and_leave("e2")
    world.run_for(15).executors["e2"].start_again()
    assert excluded(world.run_for(3)) == set()


def test_a_name_that_returns_takes_its_backoff_back():
    world = fleet(host="shared")
    worker = Worker(world, "e1", has_fixed_name=True).crash(2)
    world.crash("e1")
    world.run_for(15).add_executor("added", "shared")
    assert excluded(world.run_for(3)) == {"added"}
    worker.start()
    assert excluded(world.run_for(3)) == {"e1"}
    assert world.soft_state.successions.series("added") == "added"


def test_a_successor_continues_a_backoff_for_failed_starts():
    world = fleet()
    world.soft_state.exclusions.exclude(Fault.FAILURES, "e1", world.now)
    worker = Worker(world, "e1").crash(uptime_s=1)
    assert [*world.soft_state.exclusions.active(Fault.FAILURES)] == [worker.name]


def test_a_crash_that_is_never_replaced_does_not_split_a_later_crash_loop():
    world = fleet(host="shared")
    world.crash("e4")
    worker = Worker(world.run_for(20), "e1")
    for _ in range(2):
        world.crash(worker.name)
        world.run_for(15)
        worker.start()
        world.run_for(20)
    assert excluded(world) == {worker.name}


def test_two_crashing_workers_of_one_host_are_both_backed_off():
    world = fleet(host="shared")
    workers = [Worker(world, "e1"), Worker(world, "e2")]
    for worker in workers * 4:
        worker.crash(uptime_s=10)
    assert excluded(world) == {worker.name for worker in workers}
    assert world.shard_counts["e3"] == world.shard_counts["e4"] == 12


def test_a_reported_exit_counts_at_once_although_its_lease_stays():
    world = fleet()
    worker = Worker(world, "e1").crash(uptime_s=5)
    crashed = worker.name
    assert any(key in world.namespace.strikes for key in world.keys_owned_by(crashed))
    worker.crash(uptime_s=0.5)
    assert crashed in world.namespace.executors
    assert excluded(world) == {worker.name}
    assert world.soft_state.successions.fleet_size(world.namespace) == 4


@pytest.mark.parametrize(("host", "is_replaced"), [("h-e1", True), ("other", False)])
@pytest.mark.parametrize("cause", ["strike", "storm"])
def test_a_reported_exit_needs_no_lease_once_the_process_is_replaced(cause, host, is_replaced):
    world = fleet()
    if cause == "storm":
        world.soft_state.crashes.storm_until = world.now + 60
    else:
        world.crash("e2")
        report_exit(world, "e2")
        world.run_for(1)
    world.crash("e1")
    world.run_for(1).add_executor("new", host)
    report_exit(world.run_for(0.5), "e1")
    assert ("e1" not in world.run_for(0.5).namespace.executors) == is_replaced


def test_a_replaced_process_keeps_its_lease_during_a_mass_failure():
    world = fleet()
    world.crash("e2", "e3")
    world.run_for(3).crash("e1")
    world.run_until(lambda _: world.namespace.info.mass_failure is not None, 9)
    world.add_executor("new", "h-e1")
    report_exit(world.run_for(0.3), "e1")
    assert world.soft_state.successions.latest("e1") == "new"
    assert world.soft_state.leases.deadline("e1", "e1-1") > world.now


def test_a_crash_loop_counts_as_a_worker_while_its_restart_is_delayed():
    world = fleet()
    world.crash(Worker(world, "e1").crash().name)
    assert len(world.run_for(15).namespace.executors) == 3
    assert world.soft_state.successions.fleet_size(world.namespace) == 4


def test_a_new_leader_backs_the_worker_off_after_two_more_crashes():
    world = fleet()
    worker = Worker(world, "e1").crash(3)
    world.elect_leader()
    worker.crash(2)
    assert (excluded(world), worker.shards) == ({worker.name}, 0)


def test_a_new_leader_takes_no_working_neighbour_for_a_successor():
    world = fleet(host="shared")
    world.crash("e1")
    world.elect_leader()
    assert world.run_for(15).soft_state.successions.latest("e1") == "e1"


# The end of a backoff.


@pytest.mark.heavy
@both_kinds_of_name
def test_a_worker_that_stays_up_is_probed_and_filled(has_fixed_name):
    worker = Worker(fleet(), "e1", has_fixed_name).crash(2)
    worker.world.run_for(DELAYS[Fault.CRASHES].first_s + 30)
    assert (excluded(worker.world), worker.shards) == (set(), 6)


@both_kinds_of_name
def test_another_version_is_probed_at_once(has_fixed_name):
    world = fleet()
    worker = Worker(world, "e1", has_fixed_name).crash(3)
    world.crash(worker.name)
    world.run_for(1)
    worker.start(version="2")
    assert excluded(world.run_for(30)) == set()


@both_kinds_of_name
def test_an_operators_move_is_a_probe(has_fixed_name):
    world = fleet()
    worker = Worker(world, "e1", has_fixed_name).crash(3)
    world.apply_command(cmd.move_shard("0", worker.name))
    assert excluded(world.run_for(5)) == {worker.name}
    assert hold_messages(world)["crashes"].endswith("They are being tested.")
    assert excluded(world.run_for(15)) == set()


@pytest.mark.heavy
@both_kinds_of_name
def test_nothing_is_remembered_long_after_the_last_crash(has_fixed_name):
    world = fleet(shards=4)
    worker = Worker(world, "e1", has_fixed_name).crash(3)
    world.run_for(STRIKE_TTL_S + 30)
    soft = world.soft_state
    assert not soft.exclusions.rows[Fault.CRASHES]
    assert (len(soft.successions), soft.successions.series(worker.name)) == (0, worker.name)
    assert not hold_messages(world).keys() & {"crashes", "crashes_in_service"}


def test_a_new_name_does_not_continue_the_record_of_a_process_that_has_left():
    world = fleet()
    worker = Worker(world, "e1", has_lock=False).crash(2)
    world.stop_and_leave(worker.name)
    worker.start()
    assert excluded(world.run_for(3)) == set()


def test_a_successor_may_have_left_before_the_crash_is_reported():
    world = fleet()
    worker = Worker(world, "e1", has_lock=False).crash(uptime_s=2)
    world.stop_and_leave(worker.name)
    record_exit(world.namespace, world.soft_state, Incarnation("e1", "e1-1"), world.now, 0)
    assert world.run_until_settled().shard_counts == {"e2": 8, "e3": 8, "e4": 8}


def test_the_remembered_names_are_bounded(monkeypatch):
    monkeypatch.setattr(successions, "CRASHED_MAX", 3)
    worker = Worker(fleet(), "e1").crash(8, uptime_s=3)
    assert len(worker.world.soft_state.successions) == 3
    assert excluded(worker.world) == {worker.name}


# Room.


@pytest.mark.heavy
@both_kinds_of_name
@pytest.mark.parametrize(
    ("capacities", "is_backed_off"),
    [
        ((None, None, None, None), True),
        ((10, 10, 10, 10), True),
        ((7, 7, 7, 7), False),
        ((4, 9, 9, 9), True),
        ((20, 5, 5, 5), False),
        ((6, 18, 4, 4), True),
    ],
)
def test_a_worker_that_works_between_crashes_is_backed_off_only_if_there_is_room(
    has_fixed_name, capacities, is_backed_off
):
    world = fleet(capacities)
    worker = Worker(world, "e1", has_fixed_name).crash(4, uptime_s=40)
    assert (worker.shards == 0) == is_backed_off
    messages = hold_messages(world)
    assert ("crashes" in messages) == is_backed_off
    assert ("crashes_in_service" in messages) != is_backed_off
    message = messages["crashes" if is_backed_off else "crashes_in_service"]
    assert f"{worker.name} on host h-e1." in message
    assert ("no room" in message) != is_backed_off
    is_ready = backoff_cause(world.soft_state, worker.name) is None
    assert is_ready != has_fixed_name
    holds = list_holds(world.namespace, world.soft_state, world.fleet_totals(), world.now, 0)
    blocks = any(one.kind == "backed_off" and one.severity is Severity.BLOCKING for one in holds)
    assert blocks == (is_backed_off and has_fixed_name)


@pytest.mark.parametrize(("busy_ratio", "is_backed_off"), [(0.6, True), (0.8, False)])
def test_room_is_also_measured_in_time(busy_ratio, is_backed_off):
    world = fleet()
    for executor in world.executors.values():
        executor.report_process = lambda one=executor: ProcessSignals(
            busy_ratio=min(1.0, busy_ratio * len(one.running) / 6), move_pause_s=0.1
        )
    worker = Worker(world.run_for(40), "e1", has_fixed_name=True).crash(2, uptime_s=40)
    assert excluded(world) == ({worker.name} if is_backed_off else set())


def test_room_is_measured_by_load_and_not_by_the_number_of_shards():
    world = fleet((10,) * 4)
    heavy = world.keys_owned_by("e1")[0]
    world.load_of = lambda key: 9.0 if key == heavy else 1.0
    world.apply_command(cmd.pin(heavy, "e1"))
    assert world.run_for(90).shard_counts["e1"] == 1
    worker = Worker(world, "e1", has_fixed_name=True).crash(uptime_s=20).crash(uptime_s=0.2)
    assert (excluded(world), worker.shards) == (set(), 1)


@both_kinds_of_name
def test_a_worker_that_dies_within_seconds_is_backed_off_without_room(has_fixed_name):
    world = fleet((7,) * 4)
    worker = Worker(world, "e1", has_fixed_name).crash(8, uptime_s=3)
    assert (excluded(world), worker.shards) == ({worker.name}, 0)


@both_kinds_of_name
@pytest.mark.parametrize(("capacity", "is_probed"), [(7, True), (10, False)])
def test_only_a_full_pool_probes_a_worker_as_soon_as_it_stays_up(
    has_fixed_name, capacity, is_probed
):
    world = fleet((capacity,) * 4)
    worker = Worker(world, "e1", has_fixed_name).crash(4, uptime_s=3)
    world.run_for(10)
    assert worker.shards == 0
    world.run_for(12)
    assert (excluded(world), worker.shards) == ({worker.name}, int(is_probed))
    assert (excluded(world.run_for(20)) == set()) == is_probed


@pytest.mark.heavy
@both_kinds_of_name
def test_a_worker_that_dies_only_with_shards_gets_nothing_but_probes(has_fixed_name):
    world = fleet((7,) * 4)
    worker = Worker(world, "e1", has_fixed_name).crash(4, uptime_s=3)
    for _ in range(5):
        world.run_until(lambda _: worker.shards > 0, 30)
        world.run_for(3)
        assert (excluded(world), worker.shards) == ({worker.name}, 1)
        worker.crash(uptime_s=12)
    assert parked(world) == []


def test_a_full_pool_probes_nothing_while_the_restart_is_delayed():
    world = fleet((7,) * 4)
    name = Worker(world, "e1").crash(4, uptime_s=3).name
    world.crash(name)
    assert name not in world.run_for(30).namespace.executors
    assert world.soft_state.exclusions.probe_at(name) > world.now


def test_a_backoff_ends_when_the_load_grows_and_begins_again_only_at_a_crash():
    world = fleet((10,) * 4)
    worker = Worker(world, "e1").crash(3)
    world.load_of = lambda _key: 1.4
    assert excluded(world.run_for(30)) == set()
    world.load_of = lambda _key: 1.0
    assert excluded(world.run_for(60)) == set()
    assert excluded(worker.crash().world) == {worker.name}


def test_the_room_of_another_pool_does_not_count():
    pools = (Pool(name="eu", keys=tuple("012345"), zones=("eu",)),)
    world = world_with_executors(["eu1", "eu2", "us1", "us2"], shards=12, pools=pools)
    for name, executor in world.executors.items():
        executor.capacity = 4.0 if name.startswith("eu") else 100.0
    workers = [Worker(world.run_for(10), name) for name in ("eu1", "us1")]
    for worker in workers * 3:
        worker.crash()
    assert excluded(world) == {workers[1].name}


def test_a_backed_off_worker_gets_what_the_ceilings_leave_over():
    world = fleet(max_shards_per_executor=7)
    worker = Worker(world, "e1").crash(4)
    assert sorted(world.shard_counts.values()) == [3, 7, 7, 7]
    assert f"no room for them: {worker.name} on" in hold_messages(world)["crashes_in_service"]


@pytest.mark.heavy
@both_kinds_of_name
@pytest.mark.parametrize("crashing", [2, 3])
def test_up_to_half_of_a_pool_is_backed_off(has_fixed_name, crashing):
    world = fleet()
    workers = [Worker(world, f"e{number + 1}", has_fixed_name) for number in range(crashing)]
    for worker in workers * 4:
        worker.crash(uptime_s=12)
    names = {worker.name for worker in workers}
    assert excluded(world) == (names if crashing == 2 else set())
    if crashing == 3:
        assert "most of their pool" in hold_messages(world)["crashes_in_service"]


@both_kinds_of_name
def test_a_fleet_that_has_crashed_twice_at_once_is_ready(has_fixed_name):
    world = fleet()
    workers = [Worker(world, name, has_fixed_name) for name in [*world.executors]]
    crash_together(workers, times=2, uptime_s=30)
    assert len(world.soft_state.exclusions.active(Fault.CRASHES)) == 4
    assert not any(backoff_cause(world.soft_state, worker.name) for worker in workers)


@pytest.mark.heavy
@both_kinds_of_name
def test_two_workers_that_always_crash_together_lose_their_shards(has_fixed_name):
    world = fleet()
    workers = [Worker(world, name, has_fixed_name) for name in ("e1", "e2")]
    crash_together(workers, times=8, uptime_s=12)
    assert [worker.shards for worker in workers] == [0, 0]


def test_even_a_new_leader_names_the_host_while_no_process_runs_there():
    world = fleet()
    world.crash(Worker(world, "e1").crash(3).name)
    world.crash("e2")
    world.run_for(15).elect_leader()
    messages = hold_messages(world, at_ms=world.wall_ms)
    assert messages["executors_lost"].endswith("Hosts with repeated crashes: h-e1.")


def test_a_drained_host_is_not_said_to_keep_its_shards():
    world = fleet((7,) * 4)
    worker = Worker(world, "e1").crash(3, uptime_s=40)
    world.apply_command(cmd.drain(worker.name))
    assert "crashes_in_service" not in hold_messages(world)


# Evidence against shards.


@pytest.mark.parametrize("has_elections", [False, True])
def test_one_bad_host_gets_no_shard_parked(has_elections):
    world = fleet((7,) * 4)  # without room, so that it is not backed off
    change_policy(world, balancer=NO_BALANCING.balancer)
    worker = Worker(world, "e1")
    for _ in range(12):
        world.apply_command(cmd.move_shard("0", worker.name))  # as the balancer may, by chance
        world.run_for(2)
        worker.crash(uptime_s=20)
        if has_elections:
            world.elect_leader()
            world.run_for(5)
        assert parked(world) == []
    assert len(world.namespace.shards["0"].strikes) == 12


@both_kinds_of_name
@pytest.mark.parametrize("host", ["", "shared"])
def test_a_poison_shard_is_parked_and_its_executors_are_excused(has_fixed_name, host):
    world = fleet(host=host)
    workers = [Worker(world, name, has_fixed_name) for name in [*world.executors]]
    poison(world)
    supervise(world, workers, until=parked)
    supervise(world, workers, until=lambda _: all(worker.shards for worker in workers), within_s=40)
    assert parked(world) == ["7"]
    assert not world.soft_state.exclusions.rows[Fault.CRASHES]


@pytest.mark.heavy
@both_kinds_of_name
@pytest.mark.parametrize("size", [3, 4, 6])
def test_deploys_that_kill_each_worker_in_turn_get_no_shard_parked(has_fixed_name, size):
    world = fleet((None,) * size, shards=6 * size)
    for worker in [Worker(world, name, has_fixed_name) for name in [*world.executors]] * 2:
        worker.crash(uptime_s=13)
        assert parked(world) == []


@pytest.mark.parametrize(("ceiling", "is_parked"), [(None, False), (4, True)])
def test_a_shard_of_two_backed_off_workers_is_parked_only_if_no_other_may_run_it(
    ceiling, is_parked
):
    world = fleet(shards=8, max_shards_per_executor=ceiling)
    soft, shard = world.soft_state, world.namespace.shards["0"]
    for name in ("e1", "e2"):
        Worker(world, name, has_fixed_name=True).crash(2)
    strikes = [Strike(kind=StrikeKind.CRASH, executor=name, at_ms=0) for name in ("e1", "e2")]
    suspect = shard.replace(strikes=tuple(strikes))
    assert _awaits_other_executor(world.namespace, soft, suspect, world.now) != is_parked


@both_kinds_of_name
def test_an_operators_park_excuses_once(has_fixed_name):
    world = fleet()
    worker = Worker(world, "e1", has_fixed_name).crash(2)
    world.apply_command(cmd.park(min(world.namespace.strikes), note="it crashes"))
    assert excluded(world.run_for(3)) == set()
    assert excluded(worker.crash(2).world) == {worker.name}


@both_kinds_of_name
def test_a_park_for_failed_starts_excuses_no_crash(has_fixed_name):
    world = fleet()
    worker = Worker(world, "e1", has_fixed_name).crash(2)
    shard = world.namespace.shards[min(world.namespace.strikes)]
    owner, failed = world.executors[shard.executor], [(shard.key, shard.epoch)]
    world.apply_command(cmd.acknowledge(owner.name, incarnation=owner.incarnation, failed=failed))
    strikes = world.namespace.shards[shard.key].strikes
    assert [strikes[0].kind, strikes[-1].kind] == [StrikeKind.CRASH, StrikeKind.FAILED_START]
    world.apply_command(
        ParkPoison(
            namespace=cmd.NS,
            key=shard.key,
            strikes=len(strikes),
            note=poison_note(strikes),
            at_ms=0,
        )
    )
    assert (excluded(world.run_for(3)), parked(world)) == ({worker.name}, [shard.key])


@pytest.mark.parametrize("has_backed_off_peer", [False, True])
def test_only_a_worker_without_peers_gives_suspects_a_trial(has_backed_off_peer):
    world = fleet((None,) * (1 + has_backed_off_peer), shards=8)
    if has_backed_off_peer:
        Worker(world, "e2").crash(2)
    threshold = world.namespace.info.policy.poison_threshold
    needs_trial = _needs_trial(world.namespace, world.soft_state, threshold, world.now)
    assert needs_trial != has_backed_off_peer


def test_a_lone_worker_that_dies_within_seconds_gets_its_poison_shard_parked():
    world = fleet((None,), shards=8)
    poison(world)
    supervise(world, [Worker(world, "e1")], until=parked)
    assert parked(world) == ["7"]


def test_a_lone_worker_that_works_between_its_crashes_gets_no_shard_parked():
    world = fleet((None,), shards=4)
    worker = Worker(world, "e1")
    for _ in range(14):
        worker.crash(uptime_s=16)
        worker.world.run_for(4)
        assert parked(world) == []
