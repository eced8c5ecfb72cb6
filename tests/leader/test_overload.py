"""An overloaded leader refuses new executors, and renews leases before other work.

The leader estimates its capacity from `busy_s`, the time for which its thread has had work.
`LocalCluster` runs in virtual time, so the sleeps here take no real time.
"""

import asyncio
import time
from itertools import pairwise

import pytest

from coordinator.core.controller.controller import Controller
from coordinator.core.tracking.admission import executor_limit
from coordinator.leader import loop
from coordinator.runtime.busy_time import busy_s
from shard_coordinator import errors
from shard_coordinator.testing import LocalCluster
from shard_coordinator.testing.node import SingleNodeConsensus
from tests.client.callback_log import noop

CALLBACKS = {"on_start": noop, "on_stop": noop}


async def test_a_refused_executor_backs_off_and_joins_when_there_is_room(monkeypatch, caplog):
    # The leader appears to be busy all the time, so it admits only its guaranteed minimum: here,
    # one executor.
    monkeypatch.setattr(executor_limit, "SMALL_FLEET", 1)
    monkeypatch.setattr(loop, "busy_s", lambda: asyncio.get_running_loop().time())

    async def join_and_leave(cluster, name, timeout_s):
        """Return the time at which the executor had joined."""
        async with cluster.executor(name, join_timeout_s=timeout_s, **CALLBACKS):
            return cluster.now()

    async with LocalCluster(shard_count=2) as cluster:
        async with cluster.executor("a", **CALLBACKS) as first:
            await asyncio.sleep(10)
            running = first.running()
            with pytest.raises(errors.TimedOut, match=r"cluster_full: .* another cluster"):
                await join_and_leave(cluster, "b", timeout_s=120)
            warnings = [
                record for record in caplog.records if record.name == "shard_coordinator.heartbeats"
            ]
            # One warning per attempt: "b" kept retrying for 120 s, but with a backoff.
            assert 8 <= len(warnings) <= 30
            assert "join_refused namespace=test executor=b attempt=1" in warnings[0].getMessage()
            (hold,) = [hold for hold in await cluster.operator().holds() if hold.needs_attention]
            assert hold.kind == "join_refused"
            assert "Executor b cannot join: the cluster admits no new executor" in hold.message
            # The executor that had already joined is unaffected.
            assert len(running) == 2
            assert first.running() == running
            # "b" tries again, and joins only after "a" leaves at the end of this block.
            second = asyncio.create_task(join_and_leave(cluster, "b", timeout_s=120))
            await asyncio.sleep(30)
            left_at = cluster.now()
        assert await second > left_at
        assert "join_refused" not in {hold.kind for hold in await cluster.operator().holds()}


@pytest.mark.parametrize(("wait_s", "is_paused"), [(0.1, False), (0.9, True)])
async def test_late_heartbeats_pause_the_controller(monkeypatch, wait_s, is_paused):
    """If a heartbeat waited 0.4 s or more, the next controller step is delayed by as long."""
    step_times = []
    real_step, real_confirm = Controller.step, SingleNodeConsensus.confirm_leadership

    def record_step(self, state, now, at_ms):
        step_times.append(now)
        return real_step(self, state, now, at_ms)

    async def confirm_slowly(self):
        """Delay heartbeats, which wait for the node to confirm that it still leads."""
        await asyncio.sleep(wait_s)
        return await real_confirm(self)

    async with LocalCluster() as cluster, cluster.executor("a", **CALLBACKS):
        monkeypatch.setattr(SingleNodeConsensus, "confirm_leadership", confirm_slowly)
        monkeypatch.setattr(Controller, "step", record_step)
        await asyncio.sleep(20)
        longest_gap_s = max(later - earlier for earlier, later in pairwise(step_times))
        # An idle controller steps once per second.
        pause_s = wait_s if is_paused else 0.0
        assert longest_gap_s == pytest.approx(1.0 + pause_s, abs=0.05)


def test_busy_time_includes_cpu_time():
    before_s = busy_s()
    spin_until = time.thread_time() + 0.02
    while time.thread_time() < spin_until:
        pass
    assert busy_s() - before_s >= 0.02
