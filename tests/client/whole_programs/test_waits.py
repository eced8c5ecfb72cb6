"""A shard's first request and a handoff wait only for the user's callbacks, never for a timer.

The tests run three processes on a `LocalCluster`, where virtual time passes only while everything
waits for a timer. Any backoff or polling delay in the kit would therefore add to the measured wait.

A `Switchboard` handles a request locally or forwards it to the shard's owner, where `serving`
admits it. `cluster.place({key: executor})` creates a shard on that executor. One test checks the
converse: the kit does limit the polls that no request waits for.
"""

import asyncio
import contextlib
from typing import NamedTuple

import pytest

from shard_coordinator import Executor, Router, Switchboard
from shard_coordinator.testing import LocalCluster
from tests.client.transports import CountingTransport

PROCESS_NAMES = ("a", "b", "c")
ROUNDING_S = 1e-6
SWITCHBOARD_RETRY_S = 0.01  # its first delay after an owner has rejected a request
# An executor's polls for assignments are rate-limited, unless a request is waiting for a shard.
POLL_BURST = 8
POLLS_PER_S = 50


class Result(NamedTuple):
    waited_s: float  # until the shard's owner began to handle the request
    epoch: int


class Service:
    """Processes that each have an executor, a router and a switchboard."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.transport = CountingTransport(cluster)
        self.switchboards = {}
        self.start_s = self.stop_s = 0.0  # how long the callbacks take

    async def start_process(self, name, stack):
        async def run_shard(shard):
            await asyncio.sleep(self.start_s)
            yield  # until the shard must stop
            await self.switchboards[name].finish_requests(shard)  # waits for its open requests
            await asyncio.sleep(self.stop_s)

        options = {"namespace": self.cluster.namespace, "transport": self.transport}
        executor = Executor(self.cluster.endpoints, name=name, address=name, **options)
        executor.shard(run_shard)
        router = await stack.enter_async_context(Router(self.cluster.endpoints, **options))
        await stack.enter_async_context(executor)
        self.switchboards[name] = Switchboard(executor, router)

    async def send_request(self, key, *, via, work_s=0.0):
        """Send a request through the process named `via`. Handling it takes `work_s`."""
        began_at = self.cluster.now()

        async def handle(shard):
            waited_s = self.cluster.now() - began_at
            await asyncio.sleep(work_s)
            return Result(waited_s, shard.epoch)

        async def forward(owner):
            async with self.switchboards[owner.address].serving(key, timeout_s=0.25) as shard:
                return await handle(shard)

        return await self.switchboards[via].call(key, handle, forward)


@pytest.fixture
async def service():
    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        service = Service(cluster)
        for name in PROCESS_NAMES:
            await service.start_process(name, stack)
        await cluster.advance(1)
        service.transport.requests_by_route.clear()
        yield service


@pytest.mark.heavy
@pytest.mark.parametrize("start_s", [0.0, 0.033])
async def test_a_first_request_waits_only_for_the_start(service, start_s):
    service.start_s = start_s
    request_count = 5 * POLL_BURST  # enough to reach the rate limit, if it applied
    for number in range(request_count):
        result = await service.send_request(f"k{number}", via="a")
        assert result.waited_s == pytest.approx(start_s, abs=ROUNDING_S)
    assert service.transport.requests_by_route["owner"] == request_count  # one lookup per key


@pytest.mark.heavy
async def test_assignments_that_no_request_waits_for_are_polled_at_a_limited_rate(service):
    # These requests first make the polls skip the rate limit, which must apply again afterwards.
    for number in range(60):
        await service.send_request(f"requested{number}", via="a")
    service.transport.requests_by_route.clear()
    began_at = service.cluster.now()
    for number in range(200):
        await service.cluster.declare(f"declared{number}")
    took_s = service.cluster.now() - began_at
    polls_per_executor = service.transport.requests_by_route["assignments"] / len(PROCESS_NAMES)
    assert polls_per_executor <= POLL_BURST + POLLS_PER_S * took_s
    assert polls_per_executor > POLLS_PER_S * took_s / 2  # the load came near the limit


@pytest.mark.parametrize("caller", PROCESS_NAMES, ids=["old owner", "new owner", "neither"])
async def test_a_handoff_pauses_only_for_the_last_request_the_stop_and_the_start(service, caller):
    cluster = service.cluster
    await cluster.place({"x": "a"})
    service.stop_s, service.start_s = 0.047, 0.033
    last_request = asyncio.create_task(service.send_request("x", via="a", work_s=0.013))
    await cluster.operator().move_shard(cluster.namespace, "x", "b", reason="test")
    await cluster.advance(0.001)
    result = await service.send_request("x", via=caller)
    assert result.epoch > (await last_request).epoch
    rest_of_last_request_s = 0.013 - 0.001
    expected_s = rest_of_last_request_s + service.stop_s + service.start_s
    assert result.waited_s == pytest.approx(expected_s, abs=ROUNDING_S)


async def test_handoffs_in_quick_succession_do_not_wait_for_rate_limits(service):
    cluster, operator = service.cluster, service.cluster.operator()
    await cluster.place({"x": "a"})
    service.start_s = 0.002

    async def longest_wait_s(name, old_epoch):
        """Send requests until the new owner serves one, and return the longest wait."""
        waits_s, epoch = [], old_epoch
        while epoch == old_epoch:
            await asyncio.sleep(0.001)
            waited_s, epoch = await service.send_request("x", via=name)
            waits_s.append(waited_s)
        return max(waits_s)

    for target in ["b", "a"] * 20:
        epoch = (await service.send_request("x", via="a")).epoch
        await operator.move_shard(cluster.namespace, "x", target, reason="test")
        waits_s = await asyncio.gather(*(longest_wait_s(name, epoch) for name in PROCESS_NAMES))
        # A request needs one retry if the new owner's table was behind.
        assert max(waits_s) <= SWITCHBOARD_RETRY_S + ROUNDING_S
