"""Long polls of many clients that return at the same moment, each with a cursor of its own."""

import asyncio
import contextlib

import aiohttp

from coordinator.core.model.events import position_at
from tests.core.command_builders import NS
from tests.growth.world import names


async def return_together(world, clients, changes):
    """Measure routers, executors and followers of events that have missed `changes` new shards."""
    executors, revisions = world.join(names("returning", clients)), []
    for executor in executors:
        revisions.append(world.namespace.revision)
        for batch in range(5):  # a larger command would have only one event
            world.place(names(f"{executor}-{batch}", changes // clients // 5), [executor])
    after = f"wait=1s&after={world.state.cluster_id}"
    paths = {
        "routers": [f"routing?{after}:{revision}" for revision in revisions],
        "new routers": ["routing"] * clients,
        "executors": [
            f"executors/{name}/assignments?incarnation={name}-1&{after}:{revision}"
            for name, revision in zip(executors, revisions, strict=True)
        ],
        "events": [f"events?limit=1000&{after}:{position_at(one)}" for one in revisions],
    }
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:

        async def get(path):
            async with session.get(f"{world.api.base_url}/v1/namespaces/{NS}/{path}") as response:
                assert response.status == 200, await response.text()
                await response.read()

        # With open connections, all requests arrive in one iteration.
        await asyncio.gather(*(get("shards/key-0/owner") for _ in range(clients)))
        for kind, some in paths.items():
            with _new_keys(world, kind), world.meter.measure(kind):
                await asyncio.gather(*map(get, some))


@contextlib.contextmanager
def _new_keys(world, prefix):
    """Change the routes in each of the next iterations of the event loop."""

    async def add():
        for key in names(prefix, 100):
            world.place([key], ["worker-0"])
            await asyncio.sleep(0)

    task = asyncio.create_task(add())
    try:
        yield
    finally:
        task.cancel()
