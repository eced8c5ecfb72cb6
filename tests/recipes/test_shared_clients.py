"""A client that tenants share outlasts the tenant that used it first, or else the log says why."""

import asyncio
import contextlib
import importlib.util
from collections import Counter

import pytest

from shard_coordinator import Executor, Operator
from tests.client.cluster import InProcessCluster
from tests.client.fencing.servers import postgresql
from tests.recipes import shared_clients
from tests.waiting import until

LIBRARIES = {
    "nats": (shared_clients.nats_server, shared_clients.nats_client, "_wait_for_msgs"),
    "aio_pika": (shared_clients.rabbitmq_server, shared_clients.aio_pika_client, "Channel._reader"),
    "pymongo": (shared_clients.mongodb_server, shared_clients.pymongo_client, "PeriodicExecutor"),
}
"""The server, the client, and a task that the client starts on first use."""
MISSING = [name for name in (*LIBRARIES, "asyncpg") if importlib.util.find_spec(name) is None]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.filterwarnings("ignore:::pymongo.ocsp_support"),  # it imports deprecated ciphers
    pytest.mark.skipif(bool(MISSING), reason=f"needs {MISSING}: run `make test-recipes`"),
    pytest.mark.parametrize("ending", ["moves", "fails"]),
]


@pytest.fixture(scope="module", params=LIBRARIES)
def library(request):
    server, client, task_name = LIBRARIES[request.param]
    with server() as url:
        yield (lambda: client(url)), task_name


@pytest.fixture(scope="module")
def database():
    with postgresql() as login:
        yield login


async def idle(_shard):
    await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def after_first_tenant(ending, first_use, neighbour, *, owns_tasks):
    """One tenant calls `first_use`, its neighbour then starts, and the first one's run ends."""
    runs, has_neighbour, must_fail = Counter(), asyncio.Event(), asyncio.Event()
    has_used = asyncio.Event()

    async def run(shard):
        runs[shard.key] += 1
        if shard.key == "neighbour":
            await has_used.wait()
            has_neighbour.set()
            await neighbour(shard)
        elif runs["first"] == 1:
            await first_use()
            has_used.set()
            await must_fail.wait()
            raise ValueError("one bad message")
        await idle(shard)

    async with contextlib.AsyncExitStack() as stack:

        async def join(name):
            keys = ["first", "neighbour"]
            executor = Executor(cluster.endpoints, namespace="jobs", name=name, keys=keys)
            executor.task(run, owns_tasks=owns_tasks)
            await stack.enter_async_context(executor)

        cluster = InProcessCluster(node_count=1)
        await cluster.start("jobs")
        stack.push_async_callback(cluster.stop)
        operator = await stack.enter_async_context(Operator(cluster.endpoints, timeout_s=60))
        await operator.change_policy("jobs", {"lease_ttl_s": 30, "balancer": {"mode": "off"}})
        await join("a")
        await until(has_neighbour.is_set, within_s=60)
        if ending == "moves":
            await join("b")
            await operator.move_shard("jobs", "first", to="b", reason="test")
        else:
            must_fail.set()
        await until(lambda: runs["first"] == 2, within_s=60)
        yield
        assert runs["neighbour"] == 1


@pytest.mark.parametrize("owns_tasks", [False, True], ids=["used by a tenant", "used before"])
async def test_the_client_keeps_working(library, ending, owns_tasks, caplog):
    client, _ = library
    responses = []

    async def neighbour(shard):
        while True:
            with shard.in_use():
                responses.append(await request())
            await asyncio.sleep(0.05)

    async with client() as request:
        if owns_tasks:
            await request()
        async with after_first_tenant(ending, request, neighbour, owns_tasks=owns_tasks):
            responses.clear()
            await until(lambda: len(responses) >= 5, within_s=60)
    assert "library_task_cancelled" not in caplog.text


async def test_owns_tasks_names_each_kind_of_task_that_it_cancels_once(library, ending, caplog):
    client, task_name = library
    async with client() as one, client() as other:

        async def use_both():
            await one()
            await other()

        async with after_first_tenant(ending, use_both, idle, owns_tasks=True):
            named = [text for text in caplog.messages if text.startswith("library_task_cancelled")]
    assert sum(task_name in text for text in named) == 1, named


@pytest.mark.parametrize("owns_tasks", [False, True])
async def test_a_listener_works_on_another_tenants_pooled_connection(database, ending, owns_tasks):
    import asyncpg

    received, is_listening = [], asyncio.Event()

    async def listen(shard):
        async def on_job(_connection, _pid, _channel, payload):
            with shard.in_use():
                await asyncio.sleep(0.01)
                received.append(payload)

        async with pool.acquire() as connection:
            await connection.add_listener("jobs", on_job)
            is_listening.set()
            try:
                await idle(shard)
            finally:
                await connection.remove_listener("jobs", on_job)

    async with (
        asyncpg.create_pool(**database, min_size=0, max_size=1) as pool,
        asyncpg.create_pool(**database, min_size=1) as producer,
        after_first_tenant(ending, lambda: pool.fetch("SELECT 1"), listen, owns_tasks=owns_tasks),
    ):
        await is_listening.wait()
        for payload in "abc":
            await producer.execute(f"NOTIFY jobs, '{payload}'")
        await until(lambda: sorted(received) == list("abc"), within_s=60)
