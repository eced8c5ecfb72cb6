"""Runs the JavaScript executor and router of docs/examples against three real nodes.

The executor speaks the HTTP protocol without the Python client. It prints one JSON line per event,
including a "work" event at intervals for each shard that it runs, and the tests check those lines.

The `examples` fixture starts the nodes, and runs the example in the namespace
"jobs". That has the four shards of `KEYS`, and its balancer is off, so the first executor keeps all
of them until the test moves one.
"""

import asyncio
import json
import shutil

import pytest

from shard_coordinator import Operator
from tests.docs.pages import ROOT
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

NODE_JS = shutil.which("node")
EXAMPLE = ROOT / "docs" / "examples" / "executor.mjs"
KEYS = {"0", "1", "2", "3"}
TIMEOUT_S = 60

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(NODE_JS is None, reason="needs Node.js (the node command)"),
]


class ExampleExecutors:
    """Example executors and the events they print."""

    def __init__(self, nodes, processes, operator):
        self.nodes, self.processes, self.operator = nodes, processes, operator
        self.log = []
        self.readers = []

    async def create_namespace(self, **policy):
        # A new namespace assigns nothing for one lease, so begin with a short one.
        initial = {
            "lease_ttl_s": 1,
            "heartbeat_interval_s": 0.5,
            "initial_hold_s": 0,
            "balancer": {"mode": "off"},
        }
        await self.operator.create_namespace(
            "jobs", kind="fixed", shard_count=len(KEYS), policy=initial
        )

        async def assigns_shards():
            return not (await self.operator.namespace("jobs")).recovering

        await until(assigns_shards, within_s=TIMEOUT_S)
        await self.operator.change_policy("jobs", policy=policy)

    async def start(self, label, name=None):
        """Start an executor and wait until it joins. `label` tells processes of one name apart."""
        # The leader comes first, so that killing it forces the executor to change nodes.
        leader = self.nodes.api_urls[await self.nodes.wait_for_leader()]
        urls = sorted(self.nodes.urls, key=lambda url: url != leader)
        argv = [NODE_JS, str(EXAMPLE), "jobs", name or label, *urls]
        process = await self.processes.start(label, argv, has_output=True)
        self.readers.append(asyncio.create_task(self._read(label, process.stdout)))
        await until(lambda: self.events(label, "joined"), within_s=TIMEOUT_S)
        return process

    async def _read(self, label, stdout):
        async for line in stdout:
            self.log.append(json.loads(line) | {"process": label})

    def events(self, label, event, *, since=0):
        """Return one process's events of one kind, from the position `since` in the log."""
        return [
            entry
            for entry in self.log[since:]
            if (entry["process"], entry["event"]) == (label, event)
        ]

    async def wait_for_work(self, label, keys):
        """Wait until the process reports new work on each of these shards."""
        since = len(self.log)
        await until(
            lambda: keys <= {entry["key"] for entry in self.events(label, "work", since=since)},
            TIMEOUT_S,
        )

    async def move(self, key, to):
        await self.operator.move_shard("jobs", key, to=to, reason="test")
        await self.wait_for_work(to, {key})

    async def route(self, key):
        """Send a request through the example router, and return the executor's response."""
        router = self.processes.running.get("router")
        if router is None:
            argv = [NODE_JS, str(EXAMPLE.with_name("router.mjs")), "jobs", *self.nodes.urls]
            router = await self.processes.start("router", argv, has_output=True)
        router.stdin.write(f"{key}\n".encode())
        return json.loads(await router.stdout.readline())["text"]

    def assert_single_owner(self):
        """Assert that a shard's epoch never falls over time, and each epoch has one process."""
        for key in KEYS:
            work = sorted(
                (entry["at"], entry["epoch"], entry["process"])
                for entry in self.log
                if entry["event"] == "work" and entry["key"] == key
            )
            owners = [(epoch, process) for _, epoch, process in work]
            assert owners == sorted(owners), f"a former owner worked on shard {key}"
            epochs = {epoch for epoch, _ in owners}
            assert len(set(owners)) == len(epochs), f"two owners shared an epoch of {key}"


@pytest.fixture
async def examples(tmp_path):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        try:
            await nodes.start_all()
            async with Operator(nodes.urls, timeout_s=TIMEOUT_S) as operator:
                examples = ExampleExecutors(nodes, processes, operator)
                yield examples
        finally:
            await nodes.close_connections()
    await asyncio.gather(*examples.readers)


async def test_shards_keep_one_owner_through_moves_a_leader_kill_a_leave_and_a_replacement(
    examples,
):
    # These timeouts outlast the test, so only the executors' requests can complete a handoff.
    await examples.create_namespace(
        lease_ttl_s=600, handoff={"warmup": True, "release_timeout_s": 600}
    )
    a = await examples.start("a")
    await examples.wait_for_work("a", KEYS)
    assert await examples.route("1") == "a served 1"
    # Moves work before and after the leader is killed, and stop only the moved shards.
    b = await examples.start("b")
    await examples.move("0", to="b")

    await examples.nodes.kill(await examples.nodes.wait_for_leader())
    await examples.move("1", to="b")
    assert await examples.route("1") == "b served 1"
    await examples.wait_for_work("a", {"2", "3"})
    assert [entry["key"] for entry in examples.events("a", "stop")] == ["0", "1"]
    assert examples.events("b", "stop") == []

    # On SIGTERM, "a" hands over its shards and exits cleanly.
    a.terminate()
    assert await a.wait() == 0
    await examples.wait_for_work("b", KEYS)

    # A second process under the same name supersedes "b", which exits with an error.
    await examples.start("successor", name="b")
    assert await b.wait() == 1
    await examples.wait_for_work("successor", KEYS)
    assert [entry["cause"] for entry in examples.events("b", "closed")] == ["superseded"]
    examples.assert_single_owner()
