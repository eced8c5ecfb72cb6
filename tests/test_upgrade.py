"""A rolling upgrade of real in-process nodes to a version with one more command.

Each log entry has a format number, and a node's `Formats` says which it can read. The leader uses a
new format only once every node can read it. The tests invent two versions: `OLD` reads format 1
(`FORMAT`) and lacks `ResumeBalancer`, and `NEW` adds that command in format 2. The route
`balance/resume` issues it.
"""

import asyncio
import contextlib
import logging
from typing import get_args

import pytest

from coordinator.consensus import UnknownEntry
from coordinator.core.commands import ClusterCommand, NamespaceCommand, ResumeBalancer
from coordinator.core.state_machine import ClusterState
from coordinator.node import Node
from coordinator.store.codec import FORMAT, Formats, encode_snapshot
from coordinator.store.store import StateMachine
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings
from tests.clock import StallFreeClock
from tests.waiting import until

ALL_COMMANDS = (*get_args(ClusterCommand), *get_args(NamespaceCommand))
OLD = Formats({kind: FORMAT for kind in ALL_COMMANDS if kind is not ResumeBalancer})
NEW = Formats(dict.fromkeys(ALL_COMMANDS, FORMAT) | {ResumeBalancer: FORMAT + 1})
NEW_FORMAT_ENTRY = NEW.encode(ResumeBalancer(namespace="ns"), FORMAT + 1)


class Fleet:
    """Three nodes whose versions can differ."""

    def __init__(self):
        self.settings = {settings.node.name: settings for settings in cluster_settings(count=3)}
        self.nodes = {}

    async def start(self, name, formats):
        self.nodes[name] = Node(self.settings[name], formats=formats, clock=StallFreeClock())
        await self.nodes[name].start()

    async def stop(self, name):
        node = self.nodes.pop(name)
        await node.transfer_leadership()
        await node.stop()

    async def upgrade(self, name, formats=NEW):
        """Restart a node with these formats, and wait until it has caught up."""
        await self.stop(name)
        await self.start(name, formats)
        await self.is_ready(name)

    async def is_ready(self, name):
        """Wait until the node reports that it is ready."""
        async with api_client(self.nodes[name]) as caller:
            await wait_until_ready(caller)

    async def request(self, name, method, path, body=None):
        async with api_client(self.nodes[name]) as caller:
            return await caller.request(method, path, body)

    def leader(self):
        leading = [name for name, node in self.nodes.items() if node.leader.is_leading]
        return leading[0] if len(leading) == 1 else None

    async def led_by(self, *names):
        """Transfer leadership until one of these nodes leads, and return its name."""

        async def leads():
            leader = self.leader()
            if leader is not None and leader not in names:
                with contextlib.suppress(Exception):
                    await self.nodes[leader].consensus.transfer_leadership(names[0])
                return None
            return leader

        return await until(leads)


@pytest.fixture
async def fleet():
    created = Fleet()
    try:
        for name in created.settings:
            await created.start(name, OLD)
        for name in created.settings:
            await created.is_ready(name)
        yield created
    finally:
        await asyncio.gather(*(node.stop() for node in created.nodes.values()))


def encoded_state(node):
    """Return a node's whole replicated state, encoded as a snapshot."""
    return b"".join(encode_snapshot(node.store.state.image()))


async def test_a_new_command_waits_for_all_nodes_and_then_excludes_old_versions(fleet, caplog):
    names = sorted(fleet.settings)
    ns = "/v1/namespaces/upgraded"
    assert (await fleet.request("n1", "PUT", ns, {"kind": "open"})).status == 201
    assert (await fleet.request("n1", "POST", f"{ns}/balance/pause", {})).status == 200

    # Upgrade one node at a time. Old commands keep working.
    for upgraded_count, name in enumerate(names):
        if upgraded_count > 0:
            # Even an upgraded leader refuses the new command while an old node remains.
            leader = await fleet.led_by(*names[:upgraded_count])
            response = await fleet.request(leader, "POST", f"{ns}/balance/resume", {})
            assert (response.status, response.reason) == (409, "conflict")
            assert "Upgrade every node first" in response.body["detail"]
            dry_run = await fleet.request(leader, "POST", f"{ns}/balance/resume?dry_run=true", {})
            assert dry_run.status == 409
        await fleet.upgrade(name)
        declared = {"keys": [f"while {name} was upgraded"]}
        assert (await fleet.request(name, "POST", f"{ns}/shards", declared)).status == 201
        # No entry has used the new format yet, so the cluster still runs on the old one.
        assert fleet.nodes[name].consensus.status().format_in_force == FORMAT

    # The format stays unusable while a node is down: it could return with any version.
    leader = await fleet.led_by(*names)
    follower = next(name for name in names if name != leader)
    await fleet.stop(follower)
    assert (await fleet.request(leader, "POST", f"{ns}/balance/resume", {})).status == 409
    await fleet.start(follower, NEW)
    await fleet.is_ready(follower)

    # With all three nodes upgraded and running, the command succeeds and raises the format.
    leader = await fleet.led_by(*names)
    assert (await fleet.request(leader, "POST", f"{ns}/balance/resume", {})).status == 200
    current = (await fleet.request(leader, "GET", "/v1/cluster")).body
    assert current["format"] == FORMAT + 1
    # Each node reports the oldest and the newest format that it reads.
    assert [node["formats"] for node in current["nodes"]] == [[FORMAT, FORMAT + 1]] * 3

    # All nodes hold the same bytes, including those that caught up from a snapshot.
    await until(lambda: have_same_state(fleet))
    written = encoded_state(fleet.nodes[leader])
    # This compares the start of the snapshots again. The wait above has compared them in full.
    assert written[:40] == encoded_state(fleet.nodes[follower])[:40]

    # From now on an old version is refused and logs why.
    caplog.set_level(logging.WARNING)
    await fleet.stop(follower)
    await fleet.start(follower, OLD)
    expected = (
        f"{follower} reads formats 1 to 1, and this cluster uses 2:"
        f" {follower} needs a newer version"
    )
    await until(lambda: is_logged(caplog, expected))
    await asyncio.sleep(0.5)
    assert not fleet.nodes[follower].consensus.status().has_quorum
    assert (await fleet.request(follower, "GET", "/readyz")).status == 503
    await fleet.upgrade(follower)
    await until(lambda: have_same_state(fleet))


async def is_logged(caplog, expected):
    return expected in caplog.text


async def have_same_state(fleet):
    return len({encoded_state(node) for node in fleet.nodes.values()}) == 1


def test_an_old_version_does_not_apply_newer_entries():
    machine = StateMachine(OLD)
    # An image is a copy of the whole replicated state.
    before = machine.state.image()
    with pytest.raises(UnknownEntry, match=r"format 2, this version reads 1 to 1.*newer version"):
        machine.apply(1, NEW_FORMAT_ENTRY)
    assert machine.state.image() == before


def test_an_old_version_does_not_install_a_newer_snapshot():
    state = ClusterState()
    state.format = FORMAT + 1
    with pytest.raises(UnknownEntry, match="snapshot format 2, this version reads 1 to 1"):
        # `prepare` is a generator that decodes a snapshot in slices. Its first slice must fail.
        next(StateMachine(OLD).prepare(encode_snapshot(state.image())))
