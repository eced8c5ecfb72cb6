"""Heartbeats report each shard's CPU use from a `LoadRecorder`, and the process's own signals.

The recorder charges CPU time to the shard whose `busy(key)` block is open. The signals, from
`ProcessMonitor`, are total CPU use, event loop lag and the user's `backlog` figure.

`fake` is a scripted coordinator on virtual time for the namespace "jobs". It requests a heartbeat
every 10 ms, and records their bodies in `heartbeats`.
"""

import asyncio
import math

import pytest

from shard_coordinator import Executor, LoadRecorder
from shard_coordinator._support.loop_time import LoopTime
from shard_coordinator.executor.loads.process_monitor import ProcessMonitor
from shard_coordinator.executor.loads.recorded_load import RecordedLoad
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY
from tests.client.assignments import to_run
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until


class SimulatedCpu:
    """A recorder on the fake coordinator's clock, with a CPU clock that only `work` advances."""

    def __init__(self, clock):
        self.clock = clock
        self.cpu_s = 0.0
        self.recorder = LoadRecorder(clock=clock, cpu_clock=lambda: self.cpu_s)

    def work(self, key, *, wall_s, cpu_s):
        with self.recorder.busy(key):
            self.clock.skip(wall_s)
            self.cpu_s += cpu_s


class SteadyRecorder(LoadRecorder):
    """Charges each key the cores that a function returns."""

    def __init__(self, clock, cores):
        super().__init__()
        self.now, self.cores, self.taken_at = clock, cores, clock()

    def take(self, _namespace):
        seconds, self.taken_at = self.now() - self.taken_at, self.now()
        return {key: cores * seconds for key, cores in self.cores().items()}


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    return coordinator


def loads_in(heartbeat):
    return {key: shard.get("load") for key, shard in heartbeat["shards"].items()}


def nonzero_loads(fake, key, *, since):
    """Return a shard's loads above zero in the heartbeats from index `since` on."""
    loads = (loads_in(heartbeat).get(key) for heartbeat in fake.heartbeats[since:])
    return [load for load in loads if load]


async def test_shards_report_their_share_of_the_cpu_in_cores_and_idle_ones_report_zero(fake):
    cpu = SimulatedCpu(fake.clock)
    async with fake.new_executor(recorder=cpu.recorder) as executor:
        await until(lambda: len(executor.running()) == 2)
        await until(
            lambda: fake.heartbeats and loads_in(fake.heartbeats[-1]) == {"a": 0.0, "b": 0.0}
        )
        cpu.work("a", wall_s=2.0, cpu_s=1.0)
        count_before = len(fake.heartbeats)
        await until(lambda: nonzero_loads(fake, "a", since=count_before))
        busy = next(
            heartbeat for heartbeat in fake.heartbeats[count_before:] if loads_in(heartbeat)["a"]
        )
        assert loads_in(busy)["a"] == pytest.approx(0.5, rel=0.1)  # 1 s of CPU in 2 s
        assert loads_in(busy)["b"] == 0.0


async def test_cpu_time_from_a_failed_heartbeat_is_reported_in_a_later_one(fake):
    cpu = SimulatedCpu(fake.clock)
    async with fake.new_executor(recorder=cpu.recorder) as executor:
        await until(lambda: len(executor.running()) == 2)
        await until(lambda: loads_in(fake.heartbeats[-1]) == {"a": 0.0, "b": 0.0})
        fake.is_down = True
        cpu.work("a", wall_s=1.0, cpu_s=1.0)
        await asyncio.sleep(0.1)  # these heartbeats are lost
        assert cpu.recorder.take("jobs") == {}  # the executor has already collected the CPU time
        count_before = len(fake.heartbeats)
        fake.is_down = False
        await until(lambda: nonzero_loads(fake, "a", since=count_before))
        assert max(nonzero_loads(fake, "a", since=count_before)) > 0.5  # 1 s of CPU in about 1.1 s


async def test_cpu_time_is_reported_once_if_two_executors_share_a_recorder(fake):
    cpu = SimulatedCpu(fake.clock)
    async with (
        fake.new_executor(recorder=cpu.recorder) as executor,
        fake.new_executor(name="e2", recorder=cpu.recorder) as second,
    ):
        # Both use the same namespace, so one takes all the load and it is counted once.
        await until(lambda: len(executor.running()) == len(second.running()) == 2)
        await asyncio.sleep(0.05)  # both send a few heartbeats before the work
        cpu.work("a", wall_s=1.0, cpu_s=1.0)
        count_before = len(fake.heartbeats)
        await until(lambda: nonzero_loads(fake, "a", since=count_before))
        await asyncio.sleep(0.1)  # time for a duplicate report to appear
        assert len(nonzero_loads(fake, "a", since=count_before)) == 1


@pytest.mark.parametrize(
    ("used", "loads"),
    [
        ({"a": 0.3, "b": 0.1, "gone": 0.4}, {"a": 0.6, "b": 0.2}),
        ({"gone": 0.4}, {"a": 0.2, "b": 0.2}),
    ],
)
async def test_work_that_a_shard_has_left_behind_is_split_among_the_others(fake, used, loads):
    async with fake.new_executor(recorder=SteadyRecorder(fake.clock, lambda: used)):
        await asyncio.sleep(1)
        assert loads_in(fake.heartbeats[-1]) == pytest.approx(loads)


async def test_a_shard_that_starts_or_leaves_does_not_raise_the_loads_of_the_others(fake):
    def cores():
        keys = {*executor.running(), *(fake.heartbeats[-1]["shards"] if fake.heartbeats else ())}
        return {"a": 0.1, "c": 0.8 * ("c" in keys)}

    executor = fake.new_executor(recorder=SteadyRecorder(fake.clock, cores))
    async with executor:
        await asyncio.sleep(1)
        since = len(fake.heartbeats)
        for others in ({"c": to_run(epoch=7)}, {}):
            fake.assign(a=to_run(epoch=5), **others)
            await asyncio.sleep(1)
        assert nonzero_loads(fake, "c", since=since)
        assert "c" not in loads_in(fake.heartbeats[-1])
        assert max(nonzero_loads(fake, "a", since=since)) == pytest.approx(0.1)


async def test_loads_and_recorder_are_mutually_exclusive(fake):
    with pytest.raises(ValueError, match="not both"):
        # `loads` is the alternative to a recorder: a function that returns each shard's load.
        fake.new_executor(recorder=LoadRecorder(), loads=lambda: {"a": 1.0})


async def test_heartbeats_report_the_backlog(fake):
    backlog_values = iter([3, 4.5])

    async with fake.new_executor(backlog=lambda: next(backlog_values)):
        await until(lambda: len(fake.heartbeats) >= 4)
        backlogs = [heartbeat["process"].get("backlog") for heartbeat in fake.heartbeats]
    # The third call raises. Heartbeats continue without a backlog.
    assert backlogs[:2] == [3.0, 4.5]
    assert set(backlogs[2:]) == {None}


@pytest.mark.parametrize("nonsense", [float("nan"), float("inf"), -1.0, "many"])
def test_an_invalid_backlog_is_omitted(nonsense):
    monitor = ProcessMonitor(clock=lambda: 1.0, backlog=lambda: nonsense)
    assert not isinstance(monitor.read(now=2.0).backlog, float)  # it is left unset


def test_signals_cover_the_time_since_the_last_report_that_arrived():
    now, cpu_s = 0.0, 10.0
    monitor = ProcessMonitor(lambda: now, cpu_clock=lambda: cpu_s)
    monitor.observe_lag(0.2)
    now, cpu_s = 2.0, 11.0
    assert monitor.read(now).cpu_cores == 0.5  # 1 s of CPU in 2 s
    # That report was lost, so the next covers 1 s of CPU in 4 s, and repeats the lag.
    now, cpu_s = 4.0, 11.0
    assert (monitor.read(now).cpu_cores, monitor.read(now).event_loop_lag_s) == (0.25, 0.2)
    # This report arrived, so the next covers only the following second, which has no lag.
    monitor.acknowledge()
    now, cpu_s = 5.0, 12.0
    assert (monitor.read(now).cpu_cores, monitor.read(now).event_loop_lag_s) == (1.0, 0.0)


# CPU use, the loop's busy share, the CPU limit and the declared capacity; then the reported load,
# capacity and busy ratio.
WORKERS = {
    "computes": ((0.6, 0.6, math.inf, None), (0.6, 1, 0.6)),
    "blocks": ((0.1, 1.0, math.inf, None), (1.0, 1, 1.0)),
    "computes in threads": ((0.9, 0.0, 4, None), (0.9, 1, 0.9)),
    "computes without the GIL": ((2.0, 0.0, 4, None), (2.0, 1, 0.5)),
    "is near its limit": ((0.4, 0.45, 0.5, None), (0.4, 0.5, 0.8)),
    "is throttled": ((0.5, 1.0, 0.5, None), (0.5, 0.5, 1.0)),
    "blocks under a limit": ((0.1, 0.6, 0.5, None), (0.3, 0.5, 0.6)),
    "declares part of a shared core": ((0.1, 0.3, math.inf, 0.12), (0.1, 0.12, 0.3)),
    "declares several cores": ((2.0, 0.1, math.inf, 4.0), (2.0, 4, 0.5)),
    "is beside an older kit": ((0.1, 0.6, 0.5, None), (0.1, 1, 0.6)),
}


@pytest.mark.parametrize("name", WORKERS)
def test_the_load_capacity_and_busy_ratio_of_a_worker_that(name, monkeypatch):
    (cores, loop_share, limit, declared), expected = WORKERS[name]
    now = 0.0
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    monkeypatch.setattr(LoopTime, "take", lambda _: (loop_share * now, {("", "a"): 1.0}))
    recorder = LoadRecorder(clock=lambda: now, cpu_clock=lambda: cores * now)
    recorded = RecordedLoad(recorder, "jobs", declared or UNDECLARED_CAPACITY, lambda: limit)
    recorded.is_cpu_only = "older kit" in name
    monitor = ProcessMonitor(lambda: now, cpu_clock=lambda: cores * now, recorded=recorded)
    with recorder.busy("a"):
        now = 2.0
    busy_ratio = monitor.read(now).busy_ratio
    assert (recorded.take()["a"] / now, recorded.capacity, busy_ratio) == pytest.approx(expected)


def test_a_pause_for_a_slow_renewal_is_not_time_left(monkeypatch):
    monkeypatch.setattr(LoopTime, "take", lambda _: (1.5, {}))
    recorded = RecordedLoad(LoadRecorder(), "jobs", 1.0, lambda: math.inf)
    monitor = ProcessMonitor(float, cpu_clock=float, recorded=recorded, paused_s=lambda: 0.5)
    assert monitor.read(2.0).busy_ratio == 1.0


@pytest.mark.parametrize(
    ("busy_s", "after_s", "capacity"), [(1.5, 2, 0.5), (0, 2, 1), (0, 30, 0.5)]
)
def test_a_busy_worker_notices_a_new_cpu_limit_at_once(monkeypatch, busy_s, after_s, capacity):
    monkeypatch.setattr(LoopTime, "take", lambda _: (busy_s, {}))
    recorded = RecordedLoad(LoadRecorder(), "jobs", UNDECLARED_CAPACITY, [0.5, 1.0].pop)
    recorded.measure(0.0)
    recorded.measure(after_s)
    assert recorded.capacity == capacity


def test_an_early_heartbeat_after_one_job_does_not_report_a_full_worker(monkeypatch):
    monkeypatch.setattr(LoopTime, "take", lambda _: (0.1, {}))
    recorded = RecordedLoad(LoadRecorder(), "jobs", 1.0, lambda: math.inf)
    monitor = ProcessMonitor(lambda: 0.0, cpu_clock=lambda: 0.0, recorded=recorded)
    monitor.read(1.9)
    monitor.acknowledge()
    assert monitor.read(2.0).busy_ratio == pytest.approx(0.1)


async def test_loads_are_cpu_alone_at_the_leaders_request(fake):
    async with fake.new_executor(recorder=LoadRecorder()) as executor:
        for wants in (False, True):
            fake.flags = {"wants_cpu_loads": wants}
            await fake.wait_for_heartbeats(2)
            recorded = executor._components.heartbeats.monitor.recorded
            assert recorded.is_cpu_only == wants


@pytest.mark.parametrize(
    ("start_s", "jobs", "pause_s"), [(3, [], 3), (0, [3], 3), (0, [3, 1, 2], 2), (0, [1, 2], 0)]
)
async def test_the_pause_of_a_move_is_a_start_or_a_slow_first_job(fake, start_s, jobs, pause_s):
    async def generator(_shard):
        await asyncio.sleep(start_s)
        yield

    async def task(shard):
        for job_s in jobs:
            with shard.in_use():
                await asyncio.sleep(job_s)
        await asyncio.Event().wait()

    fake.heartbeat_interval_s = 1
    executor = Executor("http://fake", namespace="jobs", name="a", transport=fake, clock=fake.clock)
    executor.task(task) if jobs else executor.shard(generator)
    async with executor:
        await asyncio.sleep(10)
        assert fake.heartbeats[-1]["process"]["move_pause_s"] == pytest.approx(pause_s, abs=0.01)


async def test_a_stated_cost_is_added_to_the_pause_of_a_move(fake):
    async def start(_shard):
        await asyncio.sleep(2)

    fake.heartbeat_interval_s = 1
    options = {"transport": fake, "clock": fake.clock, "on_start": start, "move_cost_s": 10}
    async with Executor("http://fake", namespace="jobs", name="a", on_stop=start, **options):
        await asyncio.sleep(10)
        assert fake.heartbeats[-1]["process"]["move_pause_s"] == pytest.approx(12, abs=0.01)


@pytest.mark.parametrize("cost_s", [-1, float("nan"), float("inf"), "10s", None])
def test_a_cost_that_no_heartbeat_could_carry_is_refused(cost_s):
    with pytest.raises(ValueError, match="move_cost_s must be a number of seconds"):
        Executor("http://fake", namespace="jobs", move_cost_s=cost_s)
