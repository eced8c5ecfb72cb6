"""The order in which requests and messages begin on a busy event loop, on a manual clock.

A request "computes" by moving that clock, and is charged for it as a recorder would do.
"""

import asyncio
import contextlib
import statistics
from types import SimpleNamespace

import pytest

from shard_coordinator import LoadRecorder
from shard_coordinator._support.loop_time import on_step
from shard_coordinator.asgi.admission import turns
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.ownership.lease import Lease
from shard_coordinator.ownership.shard import HandleState, Shard
from tests.client.handles import ManualClock

HEAVY_S, LIGHT_S = 0.06, 0.0002


class Loop:
    """One worker's admission. `log` has the requests that began, and those that were rerouted."""

    def __init__(self, clock):
        self.clock, self.log, self.tasks = clock, [], []
        self.shards = LocalShards(None, 1, LoadRecorder())
        self.states, self._handles, self.delays = {}, {}, {}
        self.accounts, self._new_charges = contextlib.ExitStack(), {}

    def shard(self, key):
        if key not in self._handles:
            lease = Lease()
            lease.renew(sent_at=0.0, ttl_s=1e6, interval_s=1e5)
            state = self.states[key] = HandleState(key=key, epoch=1, lease=lease, now=0.0)
            state.is_granted = True
            self._handles[key] = Shard("web", state, self.clock)
            account = self.shards.turns.account_for(self._handles[key])
            self._new_charges[key] = self.accounts.enter_context(account)
        return self._handles[key]

    def compute(self, seconds):
        on_step.get()(seconds)
        self.clock.now += seconds

    def send(self, key, seconds, count=1, *, awaits=0, steps=1):
        async def request(number):
            if not await self.shards.admit(self.shard(key), {"type": "http"}):
                self.log.append(("rerouted", key, number))
                return
            charge = self._new_charges[key]()
            for _ in range(awaits):
                await asyncio.sleep(0)
            self.log.append((key, number))
            self.delays.setdefault(key, []).append(self.clock.now - sent_at)
            self.compute(seconds)
            for _ in range(steps - 1):
                await asyncio.sleep(0)
                self.compute(seconds)
            charge.end()

        sent_at = self.clock.now
        for _ in range(count):
            self.tasks.append(asyncio.create_task(request(len(self.tasks))))

    def connect(self, key, seconds, count, *, every_s=0.0, patience=None, awaits=0):
        """With `patience`, the handler cancels its `receive` after so many iterations."""
        shard, turns, connected_at = self.shard(key), self.shards.turns, self.clock.now

        async def receive():
            while not turns.try_message(shard):
                if patience is None:
                    return await turns.wait(shard)
                wait = asyncio.create_task(turns.wait(shard))
                for _ in range(patience):
                    await asyncio.sleep(0)
                if not wait.cancel():
                    break
            return True

        async def socket():
            charge = self._new_charges[key]()
            for number in range(count):
                sent_at = connected_at + number * every_s
                await self.until_time(sent_at)
                await receive()
                charge.begin_message()
                for _ in range(awaits):
                    await asyncio.sleep(0)
                self.log.append((key, number))
                self.delays.setdefault(key, []).append(self.clock.now - sent_at)
                self.compute(seconds)
                charge.end()

        self.tasks.append(asyncio.create_task(socket()))

    async def until_time(self, time):
        while self.clock.now < time:  # noqa: ASYNC110 - other tasks move the clock
            await asyncio.sleep(0)

    async def until_begun(self, count):
        while len(self.log) < count:  # noqa: ASYNC110 - it counts iterations
            await asyncio.sleep(0)

    async def finish(self):
        """Return the longest iteration until all requests have ended."""
        longest_s = 0.0
        while not all(task.done() for task in self.tasks):
            before = self.clock.now
            await asyncio.sleep(0)
            longest_s = max(longest_s, self.clock.now - before)
        return longest_s

    def keys(self):
        return [entry[0] for entry in self.log]


@pytest.fixture
def loop(monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(turns, "time", SimpleNamespace(monotonic=clock))
    return Loop(clock)


@pytest.mark.parametrize("awaits", [0, 1, 3])
async def test_another_key_waits_for_at_most_two_requests_of_a_hot_one(loop, awaits):
    loop.send("hot", HEAVY_S, awaits=awaits)
    await loop.finish()
    loop.send("hot", HEAVY_S, 100, awaits=awaits)
    await loop.until_begun(10)
    loop.send("other", LIGHT_S, awaits=awaits)
    assert await loop.finish() < 2.5 * HEAVY_S
    assert loop.keys().index("other") <= 12
    assert [number for key, number in loop.log if key == "hot"] == list(range(101))


async def test_a_flood_of_light_requests_gets_one_slice_at_a_time(loop):
    loop.send("hot", LIGHT_S, 5000)
    await loop.until_begun(1000)
    begun = len(loop.log)
    loop.send("other", LIGHT_S)
    await loop.finish()
    assert (loop.keys().index("other") - begun) * LIGHT_S < 0.045


async def test_light_requests_of_many_keys_keep_their_order_of_arrival(loop):
    for key in "abcdefgh":
        loop.send(key, LIGHT_S, 60)
    await loop.finish()
    loop.log.clear()
    for key in "abcdefgh":
        loop.send(key, LIGHT_S, 50)
    assert await loop.finish() < 0.045
    numbers = [number for _, number in loop.log]
    assert numbers == sorted(numbers)


async def test_a_request_on_an_idle_loop_begins_without_a_wait(loop):
    for _ in range(3):
        assert loop.shards.turns.try_request(loop.shard("a"))
        await asyncio.sleep(0)
        loop.clock.now += 1


async def test_requests_get_whole_slices_beside_a_task_that_fills_every_iteration(loop):
    async def background():
        while len(loop.log) < 1000:
            loop.clock.now += 0.05
            await asyncio.sleep(0)

    loop.tasks.append(asyncio.create_task(background()))
    loop.send("a", LIGHT_S, 1000, awaits=2)
    loop.send("b", LIGHT_S, 1000)
    await loop.until_begun(1000)
    assert loop.clock.now < 3
    await loop.finish()


async def test_a_burst_of_messages_lets_the_loop_and_other_rooms_go_on(loop):
    loop.connect("big", HEAVY_S, 100)
    await loop.until_begun(5)
    loop.connect("quiet", LIGHT_S, 50)
    assert await loop.finish() < 2 * HEAVY_S
    assert "quiet" not in loop.keys()[5 + 2 + 50 :]


async def test_a_light_key_that_turns_heavy_is_charged_its_real_time(loop):
    loop.send("hot", LIGHT_S, 100)
    await loop.finish()
    loop.send("hot", HEAVY_S, 100)
    await loop.until_begun(103)
    loop.send("other", LIGHT_S)
    await loop.finish()
    assert loop.delays["other"][0] < 2.5 * HEAVY_S
    assert [number for key, number in loop.log if key == "hot"] == list(range(200))


async def test_a_burst_on_a_new_key_that_computes_after_an_await_does_not_begin_at_once(loop):
    loop.send("new", HEAVY_S, 500, awaits=3)
    assert await loop.finish() < 25 * HEAVY_S


@pytest.mark.parametrize("awaits", [0, 3])
@pytest.mark.parametrize("step_s", [0.005, 0.05])
async def test_a_computation_that_yields_does_not_throttle_its_key(loop, step_s, awaits):
    for _ in range(3):  # each one that ends is among the key's recent requests
        loop.send("same", step_s, steps=int(5 / step_s))
        export, next_at = loop.tasks[-1], loop.clock.now
        while not export.done():
            await asyncio.sleep(0)
            while next_at < loop.clock.now:
                next_at += 0.01
                for key in ("same", "other"):
                    loop.send(key, LIGHT_S, awaits=awaits)
    await loop.finish()
    assert max(loop.delays["same"] + loop.delays["other"]) < 0.8


async def test_other_tasks_do_not_use_up_a_slice_between_its_requests(loop):
    loop.send("export", 0.05, steps=100)
    export = loop.tasks[0]
    while not export.done():
        loop.send("a", LIGHT_S, 10)
        await asyncio.sleep(0)
    await loop.finish()
    assert statistics.mean(loop.delays["a"]) < 0.15


@pytest.mark.parametrize("patience", [None, 1, 5])
async def test_light_messages_keep_up_on_a_busy_loop(loop, patience):
    for number in range(20):
        loop.send(f"busy-{number}", 0.02, 30)
    loop.connect("room", LIGHT_S, 200, every_s=0.05, patience=patience)
    await loop.finish()
    assert max(loop.delays["room"]) < 0.1


@pytest.mark.parametrize("awaits", [0, 2])
async def test_heavy_messages_of_many_rooms_do_not_begin_at_once(loop, awaits):
    for count in (1, 3):
        for number in range(50):
            loop.connect(f"room-{number}", HEAVY_S, count, awaits=awaits)
        longest_s = await loop.finish()
    assert longest_s < 2.5 * HEAVY_S


async def test_messages_that_never_queue_do_not_shut_out_the_requests_of_their_key(loop):
    for number in range(3):
        loop.send(f"busy-{number}", HEAVY_S, 50)
    loop.connect("room", HEAVY_S, 50, patience=1)
    await loop.until_begun(10)
    loop.send("room", LIGHT_S)
    request, sent_at = loop.tasks[-1], loop.clock.now
    await request
    assert loop.clock.now - sent_at < 12 * HEAVY_S
    await loop.finish()


@pytest.mark.parametrize("event", ["stop", "pause"])
async def test_the_waiting_requests_of_a_key_that_moves_are_routed_again_at_once(loop, event):
    loop.send("hot", HEAVY_S, 50)
    loop.send("other", HEAVY_S, 50)
    await loop.until_begun(10)
    begun = loop.keys().count("hot")
    if event == "stop":
        loop.states["hot"].is_granted = False
    else:
        loop.shard("hot").activity.pause_until(1e5)
    await loop.finish()
    assert (loop.keys().count("hot"), loop.keys().count("other")) == (begun, 50)
    assert loop.keys().count("rerouted") == 50 - begun
    assert set(loop.keys()[-40:]) == {"other"}


async def test_cancelled_requests_do_not_hold_up_the_others(loop):
    loop.send("a", HEAVY_S, 20)
    await loop.until_begun(2)
    for task in loop.tasks[2:19]:
        task.cancel()
    await loop.finish()
    assert loop.log == [("a", 0), ("a", 1), ("a", 19)]
