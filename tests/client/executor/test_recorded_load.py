"""Heartbeats report each shard's CPU use from a `LoadRecorder`, and the process's own signals.

The recorder charges CPU time to the shard whose `busy(key)` block is open. The signals, from
`ProcessMonitor`, are total CPU use, event loop lag and the user's `backlog` figure.

`fake` is a scripted coordinator on virtual time for the namespace "jobs". It requests a heartbeat
every 10 ms, and records their bodies in `heartbeats`.
"""

import asyncio

import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator.executor.session.process_monitor import ProcessMonitor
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
