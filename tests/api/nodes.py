"""Runs real nodes in the test's event loop, on free loopback ports.

Tests use these nodes when they need real HTTP and Raft, but also direct access to a node's state.
"""

import contextlib
from collections.abc import AsyncIterator

from coordinator.config.settings import Settings, parse_settings
from coordinator.node import Node
from coordinator.runtime.clock import Clock
from tests.clock import LateClock, StallFreeClock
from tests.ports import free_ports

RUNNING_NODES: list[Node] = []
"""The nodes that `running_nodes` has started and not yet stopped. The API tests' client looks here
for the nodes behind it, for example to close a claim window at once."""


def cluster_settings(
    count: int = 1, *, extra_toml: str = "", api_port: int | None = None
) -> list[Settings]:
    """Return the settings of a cluster of `count` nodes on free loopback ports.

    `extra_toml` follows the keys of `[api]`. `api_port` fixes the first node's API port.
    """
    raft_ports, api_ports = free_ports(count), free_ports(count)
    if api_port is not None:
        api_ports[0] = api_port
    peers = ", ".join(f'n{i + 1} = "127.0.0.1:{raft_ports[i]}"' for i in range(count))
    return [
        parse_settings(
            f"""
            storage.dir = ""
            [node]
            name = "n{i + 1}"
            peers = {{ {peers} }}
            [api]
            bind = "127.0.0.1:{api_ports[i]}"
            {extra_toml}
            """,
            {},  # no environment variables
        )
        for i in range(count)
    ]


@contextlib.asynccontextmanager
async def running_nodes(
    *settings: Settings, clock: Clock | None = None
) -> AsyncIterator[list[Node]]:
    """Start one node for each of the settings, and stop them all on exit."""
    if clock is None:
        # A pause of the test process must not cause an election.
        clock = StallFreeClock() if len(settings) > 1 else LateClock()
    nodes = [Node(node_settings, clock=clock) for node_settings in settings]
    try:
        for node in nodes:
            await node.start()
            RUNNING_NODES.append(node)
        if isinstance(clock, LateClock):
            clock.catch_up()
        yield nodes
    finally:
        for node in nodes:
            if node in RUNNING_NODES:
                RUNNING_NODES.remove(node)
            await node.stop()
