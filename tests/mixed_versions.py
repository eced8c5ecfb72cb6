"""Three in-process nodes that a test can start as older or newer versions of the product.

Each log entry has a format number. A node's `Formats` says which formats and commands it can read,
and so stands for its version. The leader uses a new format only once every node can read it.

The tests of rolling upgrades and of diverging replicas build on this cluster.
"""

import asyncio
import contextlib
from typing import get_args

from coordinator.core.commands import ClusterCommand, NamespaceCommand, ResumeBalancer
from coordinator.node import Node
from coordinator.store.codec import FORMAT, Formats, encode_snapshot
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings
from tests.clock import StallFreeClock
from tests.waiting import until

ALL_COMMANDS = (*get_args(ClusterCommand), *get_args(NamespaceCommand))
OLD_VERSION = Formats({kind: FORMAT for kind in ALL_COMMANDS if kind is not ResumeBalancer})
"""An invented version that reads only format 1 and lacks the command `ResumeBalancer`."""


class MixedVersionCluster:
    """The nodes n1, n2 and n3. None runs until the test starts it."""

    def __init__(self):
        self.settings = {settings.node.name: settings for settings in cluster_settings(count=3)}
        self.nodes = {}

    async def start_node(self, name, formats):
        # This clock leaves out the test process's stalls, which stop all nodes at once.
        self.nodes[name] = Node(self.settings[name], formats=formats, clock=StallFreeClock())
        await self.nodes[name].start()

    async def stop_node(self, name):
        """Stop a node gracefully: a leader first transfers its leadership."""
        node = self.nodes.pop(name)
        await node.transfer_leadership()
        await node.stop()

    async def stop_all(self):
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))

    async def restart_node(self, name, formats):
        """Restart a node with these formats, and wait until it has caught up."""
        await self.stop_node(name)
        await self.start_node(name, formats)
        await self.wait_until_ready(name)

    async def wait_until_ready(self, name):
        async with api_client(self.nodes[name]) as caller:
            await wait_until_ready(caller)

    async def request(self, name, method, path, body=None):
        async with api_client(self.nodes[name]) as caller:
            return await caller.request(method, path, body)

    def leader(self):
        """Return the leader's name, or None unless exactly one node acts as the leader."""
        leading = [name for name, node in self.nodes.items() if node.leader.is_leading]
        return leading[0] if len(leading) == 1 else None

    async def transfer_leadership_to(self, *names):
        """Transfer leadership until one of these nodes leads, and return its name."""

        async def try_transfer():
            leader = self.leader()
            if leader is not None and leader not in names:
                # A transfer that fails is tried again by `until`.
                with contextlib.suppress(Exception):
                    await self.nodes[leader].consensus.transfer_leadership(names[0])
                return None
            return leader

        return await until(try_transfer)

    def replicas_are_equal(self):
        """Return whether the states of all running nodes encode to the same snapshot."""
        images = [node.store.state.image() for node in self.nodes.values()]
        return len({b"".join(encode_snapshot(image)) for image in images}) == 1
