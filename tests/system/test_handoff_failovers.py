"""When the leader is killed during a handoff, the handoff either completes or aborts.

Executor "one" owns the only shard, which an operator moves to "two". The handoff calls `prepare` on
the target, `stop` on the owner and `start` on the target. A test holds it in one of those phases by
clearing the callback's gate, and kills the leader there.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from shard_coordinator import Executor, Operator, ShardCoordinatorError
from tests.system.cluster import NodeProcesses, three_running_nodes
from tests.waiting import until

NAMESPACE = "moved"
KEY = "orders"
LEASE_S = 2.0
POLICY = {
    "lease_ttl_s": LEASE_S,
    "heartbeat_interval_s": 0.3,
    "initial_hold_s": 0.2,
    "balancer": {"mode": "off"},
    # `warmup` enables the prepare phase. The owner has `release_timeout_s` to stop the shard.
    "handoff": {"warmup": True, "release_timeout_s": 1.0},
}
SETTLE_TIMEOUT_S = 15.0
"""Long enough for an election, two handoff deadlines and the end of a lease."""
KILL_DELAY_S = (0.0, 0.02)
"""The delay between the move request and the kill, within an unblocked handoff."""


@dataclass
class ShardRun:
    """One executor's run of the shard."""

    executor: str
    epoch: int
    started_at: float
    ended_at: float | None = None
    """When the executor could no longer act on the shard."""


class RecordingExecutor:
    """An executor that records when it ran the shard, with callbacks that the test can block."""

    def __init__(self, endpoints, name):
        self.name = name
        self.gates = {callback: asyncio.Event() for callback in ("prepare", "start", "stop")}
        for gate in self.gates.values():
            gate.set()
        self.has_reached = {callback: asyncio.Event() for callback in self.gates}
        self.runs = []
        self.shard = None
        self.executor = Executor(
            endpoints,
            namespace=NAMESPACE,
            name=name,
            host=name,
            on_prepare=self._prepare,
            on_start=self._start,
            on_stop=self._stop,
        )

    async def _pass_gate(self, callback):
        self.has_reached[callback].set()
        await self.gates[callback].wait()

    async def _prepare(self, _):
        await self._pass_gate("prepare")

    async def _start(self, shard):
        self.shard = shard
        await self._pass_gate("start")
        self.runs.append(ShardRun(self.name, shard.epoch, started_at=time.monotonic()))

    async def _stop(self, _):
        try:
            await self._pass_gate("stop")
        finally:
            if self.runs and self.runs[-1].ended_at is None:
                self.runs[-1].ended_at = time.monotonic()

    @property
    def running_epoch(self):
        return self.executor.running()[KEY]

    @property
    def is_running(self):
        return KEY in self.executor.running() and self.shard is not None and self.shard.may_act()


@contextlib.asynccontextmanager
async def cluster_with_two_executors(
    folder,
) -> AsyncIterator[tuple[NodeProcesses, Operator, RecordingExecutor, RecordingExecutor]]:
    """Three nodes and two executors, of which the first owns the shard."""
    async with three_running_nodes(folder) as nodes, Operator(nodes.urls) as operator:
        await operator.create_namespace(NAMESPACE, kind="open", policy=POLICY)
        one, two = RecordingExecutor(nodes.urls, "one"), RecordingExecutor(nodes.urls, "two")
        async with one.executor:
            await operator.declare_shards(NAMESPACE, [KEY])
            await until(lambda: one.is_running, SETTLE_TIMEOUT_S)
            async with two.executor:
                yield nodes, operator, one, two
                # Unblock all callbacks, so that the executors can leave.
                for gate in (*one.gates.values(), *two.gates.values()):
                    gate.set()


async def wait_until_owned(operator):
    """Return the shard once it is owned and no handoff is open."""
    end = time.monotonic() + SETTLE_TIMEOUT_S
    while time.monotonic() < end:
        with contextlib.suppress(ShardCoordinatorError):
            shard = await operator.shard(NAMESPACE, KEY)
            if shard.state == "owned":
                return shard
        await asyncio.sleep(0.05)
    raise AssertionError("the handoff is still open")


def assert_runs_do_not_overlap(one, two):
    """Check that, in the order of epochs, each run of the shard ended before the next began."""
    runs = sorted(one.runs + two.runs, key=lambda run: run.epoch)
    for earlier, later in itertools.pairwise(runs):
        assert later.epoch > earlier.epoch
        assert earlier.ended_at is not None, f"{earlier} had not ended when {later} began"
        assert later.started_at >= earlier.ended_at, f"{later} began before {earlier} ended"


async def assert_one_owner_after_handoff(operator, one, two):
    """Check that only the recorded owner runs the shard, at the recorded epoch."""
    shard = await wait_until_owned(operator)
    owner, other = (one, two) if shard.executor == "one" else (two, one)
    await until(lambda: owner.is_running and owner.running_epoch == shard.epoch, SETTLE_TIMEOUT_S)
    assert not other.is_running
    assert_runs_do_not_overlap(one, two)
    return shard


@pytest.mark.parametrize(
    ("executor_name", "callback"),
    [
        pytest.param("two", "prepare", id="preparing", marks=pytest.mark.slow),
        pytest.param("one", "stop", id="releasing"),
        pytest.param("two", "start", id="granted", marks=pytest.mark.slow),
    ],
)
async def test_a_leader_killed_in_a_phase_leaves_one_owner(tmp_path, executor_name, callback):
    async with cluster_with_two_executors(tmp_path) as (nodes, operator, one, two):
        recording = {"one": one, "two": two}[executor_name]
        recording.gates[callback].clear()
        old_epoch = (await operator.shard(NAMESPACE, KEY)).epoch
        await operator.move_shard(NAMESPACE, KEY, "two", reason="test")
        await until(recording.has_reached[callback].is_set, SETTLE_TIMEOUT_S)
        if callback == "prepare":
            assert one.is_running  # the owner serves until the target has prepared
        await nodes.kill(await nodes.wait_for_leader())
        await asyncio.sleep(0.2)  # the callback stays blocked for a moment after the kill
        recording.gates[callback].set()
        shard = await assert_one_owner_after_handoff(operator, one, two)
        # The handoff completed under a new epoch, or it aborted and left the shard in place.
        assert shard.epoch > old_epoch or shard.executor == "one"


@pytest.mark.slow
async def test_a_shard_whose_stop_hangs_is_reassigned_at_lease_expiry_after_a_leader_kill(tmp_path):
    async with cluster_with_two_executors(tmp_path) as (nodes, operator, one, two):
        one.gates["stop"].clear()
        await operator.move_shard(NAMESPACE, KEY, "two", reason="test")
        await until(one.has_reached["stop"].is_set, SETTLE_TIMEOUT_S)
        # The stop hangs and records no end. So the test does: the run ends at the last moment at
        # which its lease is seen to be valid.
        hung_run = one.runs[-1]
        hung_run.ended_at = time.monotonic()
        await asyncio.sleep(1.3)  # longer than the policy's `release_timeout_s`
        await nodes.kill(await nodes.wait_for_leader())
        async with asyncio.timeout(SETTLE_TIMEOUT_S):
            while not two.is_running:
                now = time.monotonic()
                if one.shard.lease_left_s > 0.0:
                    hung_run.ended_at = now
                await asyncio.sleep(0.01)
        assert not one.is_running
        assert one.shard.lease_left_s == 0.0
        await assert_one_owner_after_handoff(operator, one, two)


@pytest.mark.slow
async def test_leaders_killed_at_random_moments_of_handoffs_leave_one_owner_each_time(tmp_path):
    rng = random.Random(5)
    async with cluster_with_two_executors(tmp_path) as (nodes, operator, one, two):
        for _ in range(10):
            shard = await wait_until_owned(operator)
            leader = await nodes.wait_for_leader()
            target = "two" if shard.executor == "one" else "one"
            move_request = asyncio.create_task(
                operator.move_shard(NAMESPACE, KEY, target, reason="test")
            )
            await asyncio.sleep(rng.uniform(*KILL_DELAY_S))
            await nodes.kill(leader)
            with contextlib.suppress(ShardCoordinatorError):
                await move_request
            await assert_one_owner_after_handoff(operator, one, two)
            await nodes.start(leader)
            await nodes.wait_until_ready([leader])
