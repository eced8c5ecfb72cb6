"""A cluster of real node processes, for tests that kill, restart and inspect them.

The base class `Nodes` writes the nodes' settings and starts them. `Processes` owns the child
processes, and writes the output of each to NAME.log in the test's folder.
"""

import asyncio
import contextlib
import json
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Self

from coordinator.demo.nodes import ClusterView
from shard_coordinator import Conflict
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

REQUEST_TIMEOUT_S = 10.0
EXIT_TIMEOUT_S = 20.0
COMPACTING_SERVER = ("-m", "tests.system.compacting")
"""The Python arguments that run the current server, with frequent log compaction."""


class NodeProcesses(Nodes):
    """The nodes n1, n2 and so on. As a context manager, it starts them all."""

    async def __aenter__(self) -> Self:
        try:
            await self.start_all()
        except BaseException:
            await self.close_connections()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close_connections()  # `Processes` ends the processes

    def send_signal(self, name: str, number: signal.Signals) -> None:
        self._processes.send_signal(name, number)

    async def kill_all(self) -> None:
        for name in self.names:
            await self.kill(name)

    async def start_and_expect_failure(self, name: str, *options: str) -> str:
        """Start a node, assert that it exits with status 1, and return the log of that run."""
        self.delete_log(name)
        await self.start(name, *options)
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            assert await self._processes.running[name].wait() == 1
        await self.kill(name)  # removes it from the running processes
        return self.read_log(name)

    def read_log(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text()

    def delete_log(self, name: str) -> None:
        (self._folder / f"{name}.log").unlink(missing_ok=True)

    async def wait_for_log(self, name: str, text: str) -> None:
        await until(lambda: text in self.read_log(name))

    async def request_node(
        self, name: str, method: str, path: str, body: object = None
    ) -> tuple[int, bytes]:
        """Send one request to this node, and return the response's status and body."""
        url = self.api_urls[name] + path
        return await self.request(method, url, body=body, timeout_s=REQUEST_TIMEOUT_S)

    async def namespaces_on(self, name: str) -> set[str]:
        """Return the names of the namespaces in this node's replica."""
        status, body = await self.request_node(name, "GET", "/v1/namespaces")
        assert status == 200, body
        return {view["namespace"] for view in json.loads(body)["namespaces"]}

    async def term_of(self, name: str) -> int:
        return (await self._required_view(name)).term

    async def cluster_id_of(self, name: str) -> str:
        cluster_id = (await self._required_view(name)).cluster_id
        assert cluster_id is not None, f"{name} knows no cluster ID"
        return cluster_id

    async def _required_view(self, name: str) -> ClusterView:
        view = await self.cluster_view(name)
        assert view is not None, f"{name} does not respond"
        return view

    async def restart_as(self, name, program):
        """Restart a node with `program`, the released or the current server."""
        assert await self.terminate(name) == 0
        self.program = program
        await self.start(name)
        await self.wait_until_ready(self.names)

    async def make_leader(self, operator, name):
        async def transferred():
            try:
                await operator.transfer_leadership(to=name)
            except Conflict:  # the node is still catching up
                return False
            return await self.wait_for_leader() == name

        await until(transferred)

    async def write_until_snapshot(self, operator):
        """Make the leader compact its log, so that an empty node needs its snapshot."""
        leader = await self.wait_for_leader()
        before = await until(lambda: self.cluster_view(leader))

        async def has_snapshot():
            for _ in range(10):  # add log entries without changing the state
                await operator.create_namespace("scratch")
                await operator.delete_namespace("scratch")
            status = await self.cluster_view(leader)
            return status and status.snapshot_index > before.applied_index

        await until(has_snapshot, within_s=60)

    async def leader_and_followers(self) -> tuple[str, list[str]]:
        leader = await self.wait_for_leader()
        return leader, [name for name in self.names if name != leader]

    async def digests_at_one_index(self) -> set[str]:
        """Return the nodes' state hashes, or none unless all report the same applied log index."""
        requests = [self.cluster_view(name, "?digest=true") for name in self.names]
        indexes, digests = set(), set()
        for view in await asyncio.gather(*requests):
            if view is None or view.digest is None:
                return set()
            indexes.add(view.applied_index)
            digests.add(view.digest)
        return digests if len(indexes) == 1 else set()

    async def replicas_are_equal(self) -> bool:
        """Return whether all nodes have applied the same log index and hash to the same state."""
        return len(await self.digests_at_one_index()) == 1


@contextlib.asynccontextmanager
async def three_running_nodes(
    folder: Path, *, has_journal: bool = False
) -> AsyncIterator[NodeProcesses]:
    """Run three nodes. With `has_journal`, they keep their Raft logs on disk across restarts."""
    async with (
        Processes(folder) as processes,
        NodeProcesses(folder, processes, has_journal=has_journal) as nodes,
    ):
        yield nodes
