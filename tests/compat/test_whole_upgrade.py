"""A web service of the last release is upgraded under writes: first its nodes, then its workers.

All are processes. A writer for each key sends its increments through the workers in turn, as a load
balancer would, and checks that each answer is the one before plus one.
"""

import asyncio
import contextlib
import itertools
import sys
from collections import Counter, defaultdict

import aiohttp
import pytest

from shard_coordinator import Operator
from tests.compat.released_programs import released_node_program, script_command
from tests.compat.sql_script import database_login, empty_database
from tests.ports import free_port
from tests.system.cluster import COMPACTING_SERVER, NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

KEYS = [f"key-{number}" for number in range(24)]
# Without balancing, only a fault or a worker's exit can stop a shard.
SETTINGS = """
[namespaces.web]
kind = "open"
policy = { balancer = { mode = "off" } }
"""
WORKER = "released_counting_worker"


class Writers:
    """Increments each key through the workers in `urls`, and records who answered."""

    def __init__(self, http):
        self.urls = {}
        self.counts = Counter()
        self.runs = defaultdict(set)
        """By key, the starts of its shard that have answered."""
        self.paths = set()
        """Pairs of the worker that received a request, and the one that ran it."""
        self.may_end = asyncio.Event()
        self._http = http

    async def write(self, key):
        for turn in itertools.count():
            if self.may_end.is_set():
                return
            via, url = list(self.urls.items())[turn % len(self.urls)]
            async with self._http.post(f"{url}/k/{key}") as response:
                assert response.status == 200, await response.text()
                answer = await response.json()
            self.counts[key] += 1
            assert (answer["key"], answer["count"]) == (key, self.counts[key])
            self.runs[key].add(answer["run"])
            self.paths.add((via, answer["worker"]))
            await asyncio.sleep(0.1)

    async def wait_for_more(self):
        """Wait until each key has been written through each worker."""
        wanted = {key: self.counts[key] + len(self.urls) + 1 for key in KEYS}
        await until(lambda: all(self.counts[key] >= wanted[key] for key in KEYS), within_s=90)


@pytest.fixture
def store_url(tmp_path):
    with (
        database_login("postgresql", tmp_path) as login,
        empty_database("postgresql", login) as (_, url),
    ):
        yield url


@pytest.fixture
async def nodes(tmp_path, processes, release_dir):
    program = released_node_program(release_dir)
    async with NodeProcesses(
        tmp_path, processes, has_journal=True, extra_settings=SETTINGS, program=program
    ) as started:
        yield started


async def test_no_shard_stops_with_the_nodes_and_no_answered_change_is_lost_with_the_workers(
    store_url, processes, nodes: NodeProcesses, release_dir
):
    commands = {
        "old": script_command(release_dir, WORKER),
        "new": [sys.executable, "-m", f"tests.compat.{WORKER}"],
    }

    async def is_listening(port):
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            await writer.wait_closed()
            return True
        return False

    async def start(name):
        port = free_port()
        arguments = [name, str(port), store_url, "web", *nodes.urls]
        await processes.start(name, [*commands[name[:3]], *arguments])
        await until(lambda: is_listening(port), within_s=60)
        writers.urls[name] = f"http://127.0.0.1:{port}"

    async def end(name):
        del writers.urls[name]
        await writers.wait_for_more()  # the requests that it has received are answered
        await processes.terminate(name)
        await writers.wait_for_more()

    async with aiohttp.ClientSession() as http, Operator(nodes.urls) as operator:
        writers = Writers(http)
        await start("old-1")
        await start("old-2")
        async with asyncio.TaskGroup() as tasks:
            for key in KEYS:
                tasks.create_task(writers.write(key))
            await writers.wait_for_more()

            for name in nodes.names:
                await nodes.restart_as(name, COMPACTING_SERVER)
                await nodes.make_leader(operator, name)
                await writers.wait_for_more()
            await asyncio.sleep(11)  # longer than a lease, so upgraded nodes have renewed each
            await writers.wait_for_more()
            assert {len(runs) for runs in writers.runs.values()} == {1}

            await start("new-1")
            await end("old-1")
            await start("new-2")
            await end("old-2")
            await end("new-1")  # so that the last values come from the database
            writers.may_end.set()
        await until(nodes.replicas_are_equal)
    assert {("old-2", "new-1"), ("new-1", "old-2")} <= writers.paths
