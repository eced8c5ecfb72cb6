"""Declared long polls lose no task between real workers, one of which may run a release."""

import asyncio
import contextlib
import signal
import sys

import aiohttp
import pytest

from tests.asgi import conftest as asgi
from tests.client.cluster import NAMESPACE
from tests.compat.released_programs import script_command
from tests.ports import free_port
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

workers, own_worker_numbers = asgi.workers, asgi.own_worker_numbers

CURRENT = [sys.executable, "-m", "tests.compat.polling_worker"]
POLLS = 10


class Pair:
    """The processes "owner" and "forwarder"."""

    def __init__(self, workers, processes):
        self.workers, self.processes, self.ports = workers, processes, {}

    async def start(self, framework="fastapi", *, owner=CURRENT, forwarder=CURRENT):
        for name, command in (("owner", owner), ("forwarder", forwarder)):
            port = self.ports[name] = free_port()
            arguments = name, str(port), framework, NAMESPACE, *self.workers.endpoints
            await self.processes.start(name, [*command, *arguments])
            await self.wait_for_handlers(0, via=name)

    async def get(self, verb, via="owner"):
        """Return the body of a 200, or another status, or None after a connection error."""
        with contextlib.suppress(aiohttp.ClientConnectionError):
            url = f"http://127.0.0.1:{self.ports[via]}/k/x/{verb}"
            async with self.workers.http.get(url) as response:
                return await response.json() if response.status == 200 else response.status

    async def wait_for_handlers(self, count, via="owner"):
        async def has_count():
            await asyncio.sleep(0.1)
            return await self.get("counts", via) == {"waiting": count, "queued": 0}

        await until(has_count, within_s=60)

    async def open_polls(self):
        polls = asyncio.gather(*(self.get("poll", "forwarder") for _ in range(POLLS)))
        await self.wait_for_handlers(POLLS)
        return polls

    async def check_move(self):
        polls = await self.open_polls()
        await self.workers.begin_handoff("x", to="forwarder")
        assert await polls == [503] * POLLS
        await self.wait_for_handlers(0)
        await self.workers.begin_handoff("x", to="owner")

        async def is_back():
            return (await self.workers.operator.shard(NAMESPACE, "x")).executor == "owner-0"

        await until(is_back)
        await self.wait_for_handlers(0, via="forwarder")

    async def check_end_of_forwarder(self, number):
        polls = await self.open_polls()
        self.processes.send_signal("forwarder", number)
        assert await polls == [503 if number is signal.SIGTERM else None] * POLLS
        await self.wait_for_handlers(0)


@pytest.fixture
def pair(workers, processes):
    return Pair(workers, processes)


@pytest.mark.parametrize("framework", ["fastapi", "django"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_handlers_end_with_a_move_and_with_their_forwarder(pair, framework, number):
    await pair.start(framework)
    await pair.check_move()
    await pair.check_end_of_forwarder(number)


async def test_handlers_end_when_a_released_forwarder_exits(pair, release_dir):
    await pair.start(forwarder=script_command(release_dir, "polling_worker"))
    await pair.check_move()
    await pair.check_end_of_forwarder(signal.SIGTERM)


async def test_an_exit_ends_the_polls_of_a_released_owner(pair, release_dir):
    await pair.start(owner=script_command(release_dir, "polling_worker"))
    await pair.check_move()
    await pair.check_end_of_forwarder(signal.SIGTERM)
