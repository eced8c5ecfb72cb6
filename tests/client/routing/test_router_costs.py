"""What a router costs nodes after a restart, and executors during a handoff."""

import asyncio
import threading

import pytest

from shard_coordinator import Executor, Router, blocking
from shard_coordinator.network.transport import TransportFailed
from shard_coordinator.routing.rejections import GAP_MAX_S, Rejections
from shard_coordinator.testing import LocalCluster
from tests.client.scripted import never_respond, scripted_server, snapshot
from tests.client.transports import CountingTransport

SAVE_S = 3.0


class SlowTransport(CountingTransport):
    """Counts whole tables, and delays each response that has routes by `delay_s`."""

    tables, delay_s, sends_age, is_cut = 0, 0.0, True, False

    async def request(self, method, url, **options):
        if not self.sends_age:
            options["headers"].pop("Prefer", None)
        response = await super().request(method, url, **options)
        if self.is_cut:
            raise TransportFailed("cut off", was_sent=True)
        self.tables += b'"kind":"snapshot"' in response.body
        if response.status == 200:
            await asyncio.sleep(min(self.delay_s, options["timeout_s"]))
            if self.delay_s > options["timeout_s"]:
                raise TransportFailed("too slow", was_sent=True, has_timed_out=True)
        return response


@pytest.fixture
async def cluster():
    """The executors "a" and "b", of which the first has the shard "x"."""

    async def save_slowly(_shard):
        yield
        await asyncio.sleep(SAVE_S)

    async with LocalCluster() as cluster:
        a, b = (Executor(cluster.endpoints, namespace="test", name=name) for name in "ab")
        for executor in (a, b):
            executor.shard(save_slowly)
        async with a, b:
            await cluster.place({"x": "a"})
            yield cluster


@pytest.fixture
def transport(cluster):
    return SlowTransport(cluster)


@pytest.fixture
async def router(cluster, transport):
    async with Router(cluster.endpoints, namespace=cluster.namespace, transport=transport) as it:
        await it.ready()
        transport.tables = 0
        yield it


def restart_from_old_journal(cluster):
    """Make the node believe that it has just restarted, and has reused every revision since."""
    guard = cluster._node._leader.restart
    guard.begin(cluster._node.state, cluster.now())
    guard.hold_ends, guard._first_revision = {}, 0


@pytest.mark.parametrize("sends_age", [True, False], ids=["this release", "an older one"])
async def test_a_restart_replaces_the_table_once(cluster, router, transport, sends_age):
    transport.sends_age, transport.delay_s = sends_age, 1.5
    for outage in range(3):
        transport.is_cut = True
        await cluster.until(lambda: router.is_stale)
        if outage == 0:
            restart_from_old_journal(cluster)
        transport.is_cut = False
        for _ in range(5):
            await router.misdirected("x", router.owner("x").epoch)
        await cluster.until(lambda: not router.is_stale)
    assert transport.tables == 1 if sends_age else transport.tables >= 3


@pytest.mark.parametrize("has_restarted", [False, True])
async def test_a_table_file_is_checked_at_once(cluster, transport, tmp_path, has_restarted):
    options = {"namespace": cluster.namespace, "table_file": tmp_path / "table"}
    async with Router(cluster.endpoints, **options) as router:
        await router.ready()
    if has_restarted:
        restart_from_old_journal(cluster)
    async with Router(cluster.endpoints, transport=transport, **options) as router:
        await router.ready(timeout_s=0.1)
        assert not router.is_stale
        assert transport.tables == has_restarted


async def test_the_timeout_grows_until_a_slow_response_fits(cluster, router, transport):
    transport.delay_s = 9.0
    await cluster.place({"y": "b"})
    await cluster.until(lambda: router.owner("y"), within_s=45)
    assert transport.requests_by_route["routing"] <= 9


async def test_a_long_timeout_does_not_delay_a_rejected_request(cluster, router, transport):
    transport.delay_s = 1_000
    await cluster.place({"y": "b"})
    for _ in range(40):
        async with asyncio.timeout(2.5):
            assert await router.misdirected("x", router.owner("x").epoch) == router.owner("x")


@pytest.fixture
async def moving(cluster, router):
    """The owner of "x", which has just begun to save it."""
    async with cluster.operator() as operator:
        await operator.move_shard(cluster.namespace, "x", "b", reason="test")
    await cluster.settle()
    assert router.owner("x").moving_to == "b"
    return router.owner("x")


async def test_the_manuals_loop_waits_for_the_move_and_no_longer(cluster, router, moving):
    owner, calls, began_at = moving, 0, cluster.now()
    while owner.executor == "a":
        owner, calls = await router.misdirected("x", owner.epoch), calls + 1
        assert calls <= SAVE_S / GAP_MAX_S + 10
    assert cluster.now() - began_at <= SAVE_S + 1e-6


async def test_each_request_for_a_busy_key_learns_the_target_at_once(cluster, router, moving):
    began_at = cluster.now()
    owners = await asyncio.gather(*(router.misdirected("x", moving.epoch) for _ in range(500)))
    assert (set(owners), cluster.now()) == ({moving}, began_at)


@pytest.mark.parametrize(
    "rejection",
    [lambda n: ("x", 1, n * 0.06), lambda n: (f"key-{n}", 1, 0.0), lambda n: ("x", n, 0.0)],
    ids=["its own pauses", "other keys", "other epochs"],
)
def test_a_caller_that_does_not_spin_never_waits(rejection):
    rejections, caller = Rejections(), threading.current_thread()
    assert {rejections.delay_s(caller, *rejection(n)) for n in range(50)} == {0.0}


async def test_the_loop_waits_in_a_thread_too():
    def retry(url):
        with blocking.Router([url], namespace="jobs") as router:
            router.ready()
            began_at = loop.time()
            for _ in range(12):
                router.misdirected("a", epoch=5)
            return loop.time() - began_at

    loop = asyncio.get_running_loop()
    async with scripted_server(snapshot(5, epoch=5, moving_to="e2"), never_respond) as node:
        assert await asyncio.to_thread(retry, node.url) >= 4 * GAP_MAX_S
