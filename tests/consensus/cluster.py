"""An in-process Raft cluster on loopback, for tests of the consensus layer alone.

Its nodes replicate a list of strings (`ListMachine`) in place of the coordinator's state.
"""

import asyncio
import contextlib
import json
import random
from collections.abc import AsyncIterator

from coordinator.consensus import ConsensusConfig, ConsensusNode
from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.base import RaftPatch
from tests.clock import StallFreeClock
from tests.ports import free_ports
from tests.waiting import PATIENCE_S, until


class ListMachine:
    """A state machine that stores payloads in order. Applying one returns its position, from 1."""

    def __init__(self):
        self.values = []

    def apply(self, _index, payload):
        self.values.append(payload.decode())
        return len(self.values)

    def snapshot(self):
        return json.dumps(self.values).encode()

    def restore(self, data):
        self.values = [str(value) for value in json.loads(data)]


class Cluster:
    """Real nodes on loopback, named n1, n2 and so on. `settings` go to their `ConsensusConfig`.

    Every start gives a node a new state machine. Leaving `async with` stops the running nodes.
    """

    def __init__(self, size=3, node_class=ConsensusNode, **settings):
        names = [f"n{number + 1}" for number in range(size)]
        self.addresses = {
            name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(size), strict=True)
        }
        self.node_class = node_class
        self.settings = settings
        self.nodes: dict[str, ConsensusNode] = {}
        self.machines: dict[str, ListMachine] = {}
        self.start_count = 0
        """Gives each start of a node a different random seed."""
        self.clock = StallFreeClock()
        """Skips the stalls of the shared event loop, in which a leader would step down."""

    def config(self, name, **changes):
        """Return a node's settings, with `changes` overriding those of the cluster."""
        return ConsensusConfig(
            name=name,
            api_url=f"http://{name}.example",
            **{"peers": self.addresses, **self.settings, **changes},
        )

    async def start_node(self, name, **changes):
        self.start_count += 1
        machine = ListMachine()
        node = self.node_class(
            self.config(name, **changes),
            machine,
            rng=random.Random(f"{name} {self.start_count}"),
            monotonic=self.clock.monotonic,
        )
        await node.start()
        self.nodes[name], self.machines[name] = node, machine
        return node

    async def stop_node(self, name):
        await self.nodes.pop(name).stop()

    async def stop_followers(self):
        """Stop all followers, and return before the leader has noticed."""
        leader = self.leader()
        await asyncio.gather(*(self.stop_node(node.config.name) for node in self.followers()))
        assert leader.status().role == "leader"

    async def stop_all(self):
        await asyncio.gather(*(self.stop_node(name) for name in list(self.nodes)))

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_error):
        await self.stop_all()

    def leader(self):
        """Return the only leader, once it has applied an entry of its term. Otherwise None."""
        leaders = [node for node in self.nodes.values() if node.status().role == "leader"]
        ready = [node for node in leaders if node._raft.is_ready_leader]
        return ready[0] if len(leaders) == 1 and ready else None

    async def wait_for_leader(self, timeout_s=PATIENCE_S):
        return await until(self.leader, timeout_s)

    async def wait_until_all_have_applied(self, value_count):
        """Wait until every state machine, even that of a stopped node, has this many values."""
        machines = self.machines.values()
        await until(lambda: all(len(machine.values) == value_count for machine in machines))

    def followers(self):
        leader = self.leader()
        return [node for node in self.nodes.values() if node is not leader]


@contextlib.asynccontextmanager
async def running_cluster(size=3, **settings) -> AsyncIterator[Cluster]:
    """Start all nodes of a cluster, and stop them at the end."""
    async with Cluster(size, **settings) as cluster:
        for name in cluster.addresses:
            await cluster.start_node(name)
        yield cluster


def connected_peers(node: ConsensusNode) -> set[str]:
    return {peer.name for peer in node.status().peers if peer.connected}


def node_class_without(omitted: type[RaftPatch]) -> type[ConsensusNode]:
    """Return a node class that lacks one of our corrections to the Raft library."""

    class UnpatchedNode(ConsensusNode):
        patches = tuple(patch for patch in PATCHES if patch is not omitted)

    return UnpatchedNode
