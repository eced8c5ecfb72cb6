"""Closes a claim window early, for tests in which no executor has anything to claim.

A new namespace assigns no shards for one lease, so that executors of a lost cluster can first claim
the shards that they still run. That period is the claim window.
"""

import asyncio
import time
from collections.abc import Iterable

from coordinator.core.commands import Applied, CloseWindow
from coordinator.node import Node

TIMEOUT_S = 10.0


async def close_claim_window(nodes: Iterable[Node], name: str) -> None:
    """Close the window now. The leader would do so one lease after creating the namespace."""
    deadline = time.monotonic() + TIMEOUT_S
    while not await _try_to_close(nodes, name):
        assert time.monotonic() < deadline, f"no leader closed the window of {name}"
        await asyncio.sleep(0.02)


async def _try_to_close(nodes: Iterable[Node], name: str) -> bool:
    """Have the leader commit the command. Return False if there is no leader or it failed."""
    for node in nodes:
        namespace = node.store.state.namespaces.get(name)
        if namespace is not None and node.leader.is_leading:
            # The revision tells this namespace from an earlier one of the same name. `at_ms` is
            # only a timestamp, so any value will do.
            revision = namespace.info.created_revision
            command = CloseWindow(namespace=name, created_revision=revision, at_ms=0)
            return isinstance(await node.store.execute(command), Applied)
    return False
