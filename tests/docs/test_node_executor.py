"""Runs the JavaScript example executor, docs/examples/executor.mjs, against three real nodes.

The example speaks the HTTP protocol without the Python client. It prints one JSON line per event,
including a "work" event at intervals for each shard that it runs, and the tests check those lines.

The `fleet` fixture starts the nodes and returns a `Fleet`, which runs the example in namespace
"jobs". That has the four shards of `KEYS`, and its balancer is off, so the first executor keeps all
of them until the test moves one.
"""

import asyncio
import json
import shutil
import signal
from pathlib import Path

import pytest

from shard_coordinator import Operator
from tests.ports import free_ports
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

NODE = shutil.which("node")
EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "executor.mjs"
KEYS = {"0", "1", "2", "3"}
TIMEOUT_S = 60

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(NODE is None, reason="needs Node.js (the node command)"),
]


class Fleet:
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

        async def is_ready():
            return not (await self.operator.namespace("jobs")).recovering

        await until(is_ready, TIMEOUT_S)
        await self.operator.change_policy("jobs", policy=policy)

    async def start(self, label, name=None):
        """Start an executor and wait until it joins. `label` tells processes of one name apart."""
        # The leader comes first, so that killing it forces the executor to change nodes.
        leader = self.nodes.api_urls[await self.nodes.wait_for_leader()]
        urls = sorted(self.nodes.urls, key=lambda url: url != leader)
        argv = [NODE, str(EXAMPLE), "jobs", name or label, *urls]
        process = await self.processes.start(label, argv, has_output=True)
        self.readers.append(asyncio.create_task(self._read(label, process.stdout)))
        await until(lambda: self.events(label, "joined"), TIMEOUT_S)
        return process

    async def _read(self, label, stdout):
        async for line in stdout:
            self.log.append(json.loads(line) | {"process": label})

    def events(self, label, event, since=0):
        return [e for e in self.log[since:] if (e["process"], e["event"]) == (label, event)]

    async def wait_for_work(self, label, keys):
        """Wait until the process reports new work on each of these shards."""
        since = len(self.log)
        await until(
            lambda: keys <= {e["key"] for e in self.events(label, "work", since)}, TIMEOUT_S
        )

    async def move(self, key, to):
        await self.operator.move_shard("jobs", key, to=to, reason="test")
        await self.wait_for_work(to, {key})

    def assert_single_owner(self):
        """Assert that a shard's epoch never falls over time, and each epoch has one process."""
        for key in KEYS:
            work = sorted(
                (e["at"], e["epoch"], e["process"])
                for e in self.log
                if e["event"] == "work" and e["key"] == key
            )
            owners = [(epoch, process) for _, epoch, process in work]
            assert owners == sorted(owners), f"a former owner worked on shard {key}"
            epochs = {epoch for epoch, _ in owners}
            assert len(set(owners)) == len(epochs), f"two owners shared an epoch of {key}"


@pytest.fixture
async def fleet(tmp_path, monkeypatch):
    monkeypatch.setattr("coordinator.demo.nodes.free_ports", free_ports)
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        try:
            await nodes.start_all()
            async with Operator(nodes.urls, timeout_s=TIMEOUT_S) as operator:
                fleet = Fleet(nodes, processes, operator)
                yield fleet
        finally:
            await nodes.close_connections()
    await asyncio.gather(*fleet.readers)


async def test_shards_keep_one_owner_through_moves_a_leader_kill_a_leave_and_a_replacement(fleet):
    # These timeouts outlast the test, so only the executors' requests can complete a handoff.
    await fleet.create_namespace(
        lease_ttl_s=600, handoff={"warmup": True, "release_timeout_s": 600}
    )
    a = await fleet.start("a")
    await fleet.wait_for_work("a", KEYS)
    # Moves work before and after the leader is killed, and stop only the moved shards.
    b = await fleet.start("b")
    await fleet.move("0", to="b")

    await fleet.nodes.kill(await fleet.nodes.wait_for_leader())
    await fleet.move("1", to="b")
    await fleet.wait_for_work("a", {"2", "3"})
    assert [e["key"] for e in fleet.events("a", "stop")] == ["0", "1"]
    assert fleet.events("b", "stop") == []

    # On SIGTERM, "a" hands over its shards and exits cleanly.
    a.terminate()
    assert await a.wait() == 0
    await fleet.wait_for_work("b", KEYS)

    # A second process under the same name supersedes "b", which exits with an error.
    await fleet.start("successor", name="b")
    assert await b.wait() == 1
    await fleet.wait_for_work("successor", KEYS)
    assert [e["cause"] for e in fleet.events("b", "closed")] == ["superseded"]
    fleet.assert_single_owner()


async def test_executor_paused_past_its_lease_stops_and_rejoins(fleet):
    # The lease is short, so that it expires during the pause.
    await fleet.create_namespace(lease_ttl_s=6)
    a = await fleet.start("a")
    await fleet.wait_for_work("a", KEYS)
    await fleet.start("b")

    # While "a" is paused, its lease expires and "b" takes over.
    a.send_signal(signal.SIGSTOP)
    await fleet.wait_for_work("b", KEYS)
    since = len(fleet.log)
    # Once resumed, "a" stops its old shards, joins again and can be given a shard.
    a.send_signal(signal.SIGCONT)
    await until(lambda: fleet.events("a", "joined", since), TIMEOUT_S)
    await fleet.move("0", to="a")

    fleet.assert_single_owner()
    assert fleet.events("a", "lease_lost", since)
    assert {e["key"] for e in fleet.events("a", "stop", since)} == KEYS
    assert fleet.events("a", "closed", since)[0]["cause"] == "expired"
