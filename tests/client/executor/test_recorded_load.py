"""Heartbeats report each shard's CPU use from a `LoadRecorder`, and the process's own signals.

The recorder charges CPU time to the shard whose `busy(key)` block is open. The signals, from
`ProcessMonitor`, are total CPU use, event loop lag and the user's `backlog` figure.

`fake` is a `FakeCoordinator` on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
`fake.assign(a=(5, "run"))` replaces the executor's assignments: run shard "a" under epoch 5.

The executor is in the namespace "jobs". `fake.heartbeats` has the bodies received, and
`fake.is_down` refuses connections. A test simulates work by advancing both wall time
(`fake.clock.skip`) and CPU time (`clocks.cpu_s`) inside a `busy` block. `recorder.take(namespace)`
returns and resets the CPU time that has not been collected yet.
"""

import asyncio

import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator.executor.process_monitor import ProcessMonitor
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until


class ManualClocks:
    """A recorder whose clocks the test moves."""

    def __init__(self, clock):
        self.cpu_s = 0.0
        self.recorder = LoadRecorder(clock=clock, cpu_clock=lambda: self.cpu_s)


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.assign(a=(5, "run"), b=(6, "run"))
    return coordinator


def loads(heartbeat):
    return {key: held.get("load") for key, held in heartbeat["shards"].items()}


def reported_loads(fake, since, key):
    """Return a shard's loads in the heartbeats after the first `since`."""
    return [
        load
        for heartbeat in fake.heartbeats[since:]
        if (load := loads(heartbeat).get(key)) is not None
    ]


async def test_shards_report_their_share_of_the_cpu_in_cores_and_idle_ones_report_zero(fake):
    clocks = ManualClocks(fake.clock)
    async with fake.executor(recorder=clocks.recorder) as executor:
        await until(lambda: len(executor.running()) == 2)
        await until(lambda: fake.heartbeats and loads(fake.heartbeats[-1]) == {"a": 0.0, "b": 0.0})
        with clocks.recorder.busy("a"):
            fake.clock.skip(2.0)
            clocks.cpu_s += 1.0
        count_before = len(fake.heartbeats)
        await until(lambda: any(reported_loads(fake, count_before, "a")))
        busy = next(
            heartbeat for heartbeat in fake.heartbeats[count_before:] if loads(heartbeat)["a"]
        )
        assert loads(busy)["a"] == pytest.approx(0.5, rel=0.1)  # 1 s of CPU in 2 s
        assert loads(busy)["b"] == 0.0


async def test_cpu_time_from_a_failed_heartbeat_is_reported_in_a_later_one(fake):
    clocks = ManualClocks(fake.clock)
    async with fake.executor(recorder=clocks.recorder) as executor:
        await until(lambda: len(executor.running()) == 2)
        await until(lambda: loads(fake.heartbeats[-1]) == {"a": 0.0, "b": 0.0})
        fake.is_down = True
        with clocks.recorder.busy("a"):
            fake.clock.skip(1.0)
            clocks.cpu_s += 1.0
        await asyncio.sleep(0.1)  # these heartbeats are lost
        assert clocks.recorder.take("jobs") == {}  # the executor has taken the CPU time
        count_before = len(fake.heartbeats)
        fake.is_down = False
        await until(lambda: any(reported_loads(fake, count_before, "a")))
        assert max(reported_loads(fake, count_before, "a")) > 0.5  # 1 s of CPU in about 1.1 s


async def test_cpu_time_is_reported_once_if_two_executors_share_a_recorder(fake):
    clocks = ManualClocks(fake.clock)
    async with (
        fake.executor(recorder=clocks.recorder) as executor,
        fake.executor(name="e2", recorder=clocks.recorder) as second,
    ):
        # Both use the same namespace, so one takes all the load and it is counted once.
        await until(lambda: len(executor.running()) == len(second.running()) == 2)
        await asyncio.sleep(0.05)
        with clocks.recorder.busy("a"):
            fake.clock.skip(1.0)
            clocks.cpu_s += 1.0
        count_before = len(fake.heartbeats)
        await until(lambda: any(reported_loads(fake, count_before, "a")))
        await asyncio.sleep(0.1)
        assert len([load for load in reported_loads(fake, count_before, "a") if load]) == 1


async def test_loads_and_recorder_are_mutually_exclusive(fake):
    with pytest.raises(ValueError, match="not both"):
        fake.executor(recorder=LoadRecorder(), loads=dict)


async def test_heartbeats_report_the_backlog(fake):
    waiting = iter([3, 4.5])

    async with fake.executor(backlog=lambda: next(waiting)):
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
