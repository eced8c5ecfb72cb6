"""A shard's first request and a handoff wait only for the user's callbacks, never for a timer.

The tests run three processes on a `LocalCluster`, where virtual time passes only while everything
waits for a timer. Any backoff or polling delay in the kit would therefore add to the measured wait.
`load_s` and `save_s` are how long a shard takes to start and to stop.

A `Switchboard` runs a request locally (`here`) or forwards it to the shard's owner (`there`), where
`serving` admits it. `finish_requests` waits for a stopping shard's open requests. In
`fleet.requests`, "owner" counts lookups and "assignments" counts the executors' long polls.
"""

import asyncio
import contextlib
from collections import Counter

import pytest

from shard_coordinator import Executor, Router, Switchboard
from shard_coordinator.testing import LocalCluster

NO_TIME = pytest.approx(0.0, abs=1e-6)


class Fleet:
    """Processes that are each an executor and a router.

    The fleet is also their transport, and counts their `requests` by the last part of the path.
    """

    def __init__(self, cluster):
        self.cluster, self.inner = cluster, cluster.transport()
        self.switchboards, self.requests = {}, Counter()
        self.load_s = self.save_s = 0.0

    async def request(self, method, url, **options):
        self.requests[url.partition("?")[0].rpartition("/")[2]] += 1
        return await self.inner.request(method, url, **options)

    async def close(self):
        await self.inner.close()

    async def join(self, name, stack):
        # The code before `yield` starts the shard, and the code after it stops the shard.
        async def run(shard):
            await asyncio.sleep(self.load_s)
            yield
            await self.switchboards[name].finish_requests(shard)
            await asyncio.sleep(self.save_s)

        options = {"namespace": "test", "transport": self}
        executor = Executor(self.cluster.endpoints, name=name, address=name, **options)
        executor.shard(run)
        router = await stack.enter_async_context(Router(self.cluster.endpoints, **options))
        self.switchboards[name] = Switchboard(await stack.enter_async_context(executor), router)

    async def send_request(self, name, key, work_s=0.0):
        """Send a request through process `name`. Return its wait and the epoch that served it."""
        began_at = self.cluster.now()

        async def here(shard):
            waited_s = self.cluster.now() - began_at
            await asyncio.sleep(work_s)
            return waited_s, shard.epoch

        async def there(owner):
            async with self.switchboards[owner.address].serving(key, timeout_s=0.25) as shard:
                return await here(shard)

        return await self.switchboards[name].call(key, here, there)


@pytest.fixture
async def fleet():
    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        fleet = Fleet(cluster)
        for name in "abc":
            await fleet.join(name, stack)
        await cluster.advance(1)
        fleet.requests.clear()
        yield fleet


@pytest.mark.parametrize("load_s", [0.0, 0.033])
async def test_a_first_request_waits_only_for_the_start(fleet, load_s):
    fleet.load_s = load_s
    for number in range(40):  # more than the rate limit of polls allows at once
        waited_s, _ = await fleet.send_request("a", f"k{number}")
        assert waited_s - load_s == NO_TIME
    assert fleet.requests["owner"] == 40  # one lookup per key


async def test_assignments_that_no_request_waits_for_are_polled_at_a_limited_rate(fleet):
    # Polls for these waiting requests skip the rate limit. That must not disable it afterwards.
    for number in range(60):
        await fleet.send_request("a", f"asked{number}")
    fleet.requests.clear()
    began_at = fleet.cluster.now()
    for number in range(200):
        await fleet.cluster.declare(f"declared{number}")
    took_s = fleet.cluster.now() - began_at
    # Each of 3 executors may poll 8 times at once and then 50 times per second. They reach at least
    # half of that rate.
    executors, burst, polls_per_s = 3, 8, 50
    polls = fleet.requests["assignments"]
    assert polls <= executors * (burst + polls_per_s * took_s)
    assert polls > executors * polls_per_s * took_s / 2


@pytest.mark.parametrize("caller", ["a", "b", "c"], ids=["old owner", "new owner", "neither"])
async def test_a_handoff_pauses_only_for_the_last_request_the_save_and_the_load(fleet, caller):
    cluster = fleet.cluster
    await cluster.place({"x": "a"})
    fleet.save_s, fleet.load_s = 0.047, 0.033
    last = asyncio.create_task(fleet.send_request("a", "x", work_s=0.013))
    await cluster.operator().move_shard("test", "x", "b", reason="test")
    await cluster.advance(0.001)
    waited_s, epoch = await fleet.send_request(caller, "x")
    _, old_epoch = await last
    assert epoch > old_epoch
    # The remaining 12 ms of the last request, then the save, then the load.
    assert waited_s - (0.012 + 0.047 + 0.033) == NO_TIME


async def test_handoffs_in_quick_succession_do_not_wait_for_rate_limits(fleet):
    cluster, operator = fleet.cluster, fleet.cluster.operator()
    await cluster.place({"x": "a"})
    fleet.load_s = 0.002

    async def longest_wait_s(name, old_epoch):
        """Send requests until the new owner serves one, and return the longest wait."""
        waits_s, epoch = [], old_epoch
        while epoch == old_epoch:
            await asyncio.sleep(0.001)
            waited_s, epoch = await fleet.send_request(name, "x")
            waits_s.append(waited_s)
        return max(waits_s)

    for target in "ba" * 20:
        _, epoch = await fleet.send_request("a", "x")
        await operator.move_shard("test", "x", target, reason="test")
        waits_s = await asyncio.gather(*(longest_wait_s(name, epoch) for name in "abc"))
        assert max(waits_s) <= 0.01 + 1e-6  # one retry, if the new owner's table was behind
