"""A service of the last release is upgraded under web writes and calls.

First its nodes are upgraded, then its workers, and then the workers are rolled back. All are
processes. A writer for each key sends its increments through the workers in turn, as a load
balancer would, and checks that each answer is the one before plus one.
"""

import asyncio
import contextlib
import itertools
import json
import signal
import sys
from collections import Counter, defaultdict

import aiohttp
import psycopg
import pytest

from coordinator.core.model.formats import KEPT_WAKES_FORMAT
from shard_coordinator import Executor, Operator, Router
from tests.compat.released_programs import released_node_program, script_command
from tests.compat.sql_script import database_login, empty_database
from tests.ports import free_port
from tests.system.cluster import COMPACTING_SERVER, NodeProcesses
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

NAMESPACES = ("web", "calls")
KEYS = [(namespace, f"key-{number}") for namespace in NAMESPACES for number in range(12)]
# Without balancing, only a fault or a worker's exit can stop a shard.
SETTINGS = "".join(
    f'[namespaces.{name}]\nkind = "open"\npolicy = {{ balancer = {{ mode = "off" }} }}\n'
    for name in NAMESPACES
)
WORKER = "released_counting_worker"


class Writers:
    """Increments each key through the workers in `urls`, and records who answered."""

    def __init__(self, http):
        self.urls = {}
        self.counts = Counter()
        self.runs = defaultdict(set)
        """By key, the starts of its shard that have answered."""
        self.paths = set()
        """The namespace, the release that received a request, and the one that ran it."""
        self.may_end = asyncio.Event()
        self._http = http

    async def write(self, key):
        namespace, name = key
        for turn in itertools.count():
            if self.may_end.is_set():
                return
            via, url = list(self.urls.items())[turn % len(self.urls)]
            async with self._http.post(f"{url}/{namespace}/{name}") as response:
                assert response.status == 200, await response.text()
                answer = await response.json()
            self.counts[key] += 1
            assert (answer["key"], answer["count"]) == (name, self.counts[key])
            self.runs[key].add(answer["run"])
            self.paths.add((namespace, via[:3], answer["worker"][:3]))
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


async def begin_new_format(operator, urls):
    """Let a key of another service end as idle, which needs that format."""

    async def has_begun():
        return (await operator.cluster()).format >= KEPT_WAKES_FORMAT

    await operator.create_namespace("other", kind="open", policy={"initial_hold_s": 0.0})
    callbacks = dict.fromkeys(("on_start", "on_stop"), lambda _shard: None)
    async with (
        Executor(urls, namespace="other", idle_timeout_s=1, **callbacks),
        Router(urls, namespace="other") as router,
    ):
        await router.lookup("key", timeout_s=90)
        await until(has_begun, within_s=90)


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
        arguments = [name, str(port), store_url, *nodes.urls]
        await processes.start(name, [*commands[name[:3]], *arguments])
        await until(lambda: is_listening(port), within_s=60)
        writers.urls[name] = f"http://127.0.0.1:{port}"

    async def end(name):
        del writers.urls[name]
        await writers.wait_for_more()  # the requests that it has received are answered
        processes.send_signal(name, signal.SIGTERM)
        await asyncio.wait_for(processes.running[name].wait(), 90)
        await writers.wait_for_more()

    async def replace_workers(*pairs):
        writers.paths.clear()
        for name, successor in pairs:
            await start(successor)
            await end(name)
        for namespace in NAMESPACES:
            assert {(namespace, "old", "new"), (namespace, "new", "old")} <= writers.paths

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
            await begin_new_format(operator, nodes.urls)
            await asyncio.sleep(11)  # longer than a lease, so upgraded nodes have renewed each
            await writers.wait_for_more()
            assert {len(runs) for runs in writers.runs.values()} == {1}

            await replace_workers(("old-1", "new-1"), ("old-2", "new-2"))
            await replace_workers(("new-1", "old-3"), ("new-2", "old-4"))
            writers.may_end.set()
        await until(nodes.replicas_are_equal)
    for name in writers.urls:  # so an answered change is in the database already, or lost
        await processes.kill(name)
    with psycopg.connect(store_url) as database:
        rows = database.execute("SELECT namespace, state_key, value FROM shard_state").fetchall()
    assert {tuple(key): json.loads(text)["count"] for *key, text in rows} == writers.counts
