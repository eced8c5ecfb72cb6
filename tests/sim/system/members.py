"""Adds and removes nodes through the operator API, one at a time, while other faults go on.

The fault injector of the system simulation calls `toggle` when its script asks for a change of the
Raft members. A `NodeHost` is the simulated machine of a node, whose `node` is None while it is
down. A new member is first only listed, and becomes a voter once it has caught up.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from coordinator.consensus import Membership
from shard_coordinator import Operator, ShardCoordinatorError
from tests.sim.system.nodes import NodeHost
from tests.sim.system.programs import OperatorProgram

RETRY_S: Final = 0.2


class MemberChanges:
    """The membership changes of one run. The operator repeats each until it is committed.

    `started` and `finished` count the changes, so they differ while one is in progress.
    """

    def __init__(self, nodes: Mapping[str, NodeHost], operator: OperatorProgram) -> None:
        self._nodes, self._operator = nodes, operator
        self._addresses = {
            name: node_host.settings.node.peers[name] for name, node_host in nodes.items()
        }
        self.started = 0
        self.finished = 0
        self._version = 0
        """The version of the newest committed member list seen so far."""
        for host in self.members:
            self._write_peers_setting(host)

    @property
    def members(self) -> list[NodeHost]:
        """The nodes that should be running."""
        return [host for host in self._nodes.values() if host.is_member]

    def toggle(self, name: str) -> None:
        """Remove the node if it is a member, and add it otherwise.

        Does nothing during another change, or if the node is the last member.
        """
        host = self._nodes[name]
        if self.started == self.finished and self.members != [host]:
            self.started += 1
            change = self._remove if host.is_member else self._add
            self._operator.submit(lambda operator: change(operator, host))

    async def _add(self, operator: Operator, host: NodeHost) -> None:
        """Add the node, start it empty, and wait until it has become a voter."""
        api, raft = host.settings.api_url, self._addresses[host.name]
        while not self._is_listed_on_any_node(host.name):
            with contextlib.suppress(ShardCoordinatorError):
                await operator.add_member(host.name, api=api, raft=raft)
            await asyncio.sleep(RETRY_S)
        host.is_member, host.is_being_removed = True, False
        host.disk.wipe()
        self._write_peers_setting(host)
        host.world.call_after(0.0, host.boot)  # outside the operator's event loop
        while not self._is_voter_on_any_node(host.name):  # noqa: ASYNC110 - set in other loops
            await asyncio.sleep(RETRY_S)
        self.finished += 1

    async def _remove(self, operator: Operator, host: NodeHost) -> None:
        """Repeat the request until some node has committed the removal, then kill the process."""
        host.is_being_removed = True  # so that its exit on removal does not fail the seed
        while all(host.name in member_list.addresses for member_list in self._committed_lists()):
            with contextlib.suppress(ShardCoordinatorError):
                await operator.remove_member(host.name)
            await asyncio.sleep(RETRY_S)
        host.is_member = False
        host.world.call_after(0.0, host.kill)
        self.finished += 1

    def _is_listed_on_any_node(self, name: str) -> bool:
        return any(name in member_list.addresses for member_list in self._committed_lists())

    def _is_voter_on_any_node(self, name: str) -> bool:
        return any(name in member_list.voters for member_list in self._committed_lists())

    def _committed_lists(self) -> list[Membership]:
        """The committed member lists of the running nodes that know the latest change."""
        lists = [host.node.consensus._raft.quorum.committed for host in self.members if host.node]
        self._version = max([self._version, *(member_list.version for member_list in lists)])
        return [member_list for member_list in lists if member_list.version == self._version]

    def _write_peers_setting(self, host: NodeHost) -> None:
        """List the current members in the settings with which the node will next start."""
        peers = {member.name: self._addresses[member.name] for member in self.members}
        host.settings = replace(host.settings, node=replace(host.settings.node, peers=peers))
