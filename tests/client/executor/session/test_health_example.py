"""The example of docs/workers/load.md, as printed, against PostgreSQL."""

import asyncio
import contextlib

import asyncpg
import pytest

from tests.client.fake_coordinator import FakeCoordinator
from tests.client.fencing import conftest as fencing
from tests.docs.pages import ROOT, markdown_nodes
from tests.rig.link import Link
from tests.waiting import until

pytestmark = pytest.mark.slow

postgresql = fencing.postgresql


@contextlib.asynccontextmanager
async def running_example(login):
    """Yield a function that returns the last report, the link to the database, and a pool."""
    fake, link = FakeCoordinator(), Link(login["port"])
    fake.heartbeat_interval_s = 0.2
    server = await asyncio.start_server(link.relay, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    url = "postgresql://{user}:{password}@127.0.0.1:{}/fence".format(port, **login)
    pool = await asyncpg.create_pool(url, min_size=2, max_size=2)
    program = {
        "asyncpg": asyncpg,
        "DATABASE_URL": url,
        "pool": pool,
        "Executor": lambda **options: fake.new_executor(health=options["health"]),
    }
    fences = markdown_nodes((ROOT / "docs/workers/load.md").read_text(), "fence")
    [example] = (fence for fence in fences if fence.info == "python health")
    exec(example.content, program)  # noqa: S102 - the manual's own code

    def report():
        return fake.heartbeats[-1].get("health", {})

    try:
        async with program["executor"]:
            await until(lambda: report().keys() == {"worked_s"})
            yield report, link, pool
    finally:
        pool.terminate()
        link.refuse()
        server.close()
        await asyncio.sleep(0.1)


async def test_it_passes_soon_after_silently_dropped_connections_are_repaired(postgresql):
    async with running_example(postgresql) as (report, link, _pool):
        link.drop()
        await until(lambda: report().get("failing_s", 0) > 8, within_s=30)
        link.repair()
        await until(lambda: "error" not in report(), within_s=30)  # a hung call would cost 60 s


async def test_it_passes_while_traffic_fills_the_pool(postgresql):
    async with (
        running_example(postgresql) as (report, _link, pool),
        pool.acquire(),
        pool.acquire(),
    ):
        await asyncio.sleep(10)
        await until(lambda: "error" not in report() and report()["worked_s"] < 3)
