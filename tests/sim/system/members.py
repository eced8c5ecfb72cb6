"""Adds and removes nodes through the operator API, one at a time, while other faults go on."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from shard_coordinator import Operator, ShardCoordinatorError
from tests.sim.system.nodes import NodeHost
from tests.sim.system.programs import OperatorProgram

RETRY_S: Final = 0.2


class MemberChanges:
    """The membership changes of one run. The operator repeats each until it is committed."""

    def __init__(self, nodes: Mapping[str, NodeHost], operator: OperatorProgram) -> None:
        self._nodes, self._operator = nodes, operator
        self._addresses = {
            name: node_host.settings.node.peers[name] for name, node_host in nodes.items()
        }
        self.started = 0
        self.finished = 0
        self._version = 0
        for host in self.members:
            self._list_members(host)

    @property
    def members(self) -> list[NodeHost]:
        """The nodes that should be running."""
        return [host for host in self._nodes.values() if host.is_member]

    def toggle(self, name: str) -> None:
        """Remove the node if it is a member, and add it otherwise."""
        host = self._nodes[name]
        if self.started == self.finished and self.members != [host]:
            self.started += 1
            change = self._remove if host.is_member else self._add
            self._operator.submit(lambda operator: change(operator, host))

    async def _add(self, operator: Operator, host: NodeHost) -> None:
        api, raft = host.settings.api_url, self._addresses[host.name]
        while not any(host.name in listed.addresses for listed in self._committed()):
            with contextlib.suppress(ShardCoordinatorError):
                await operator.add_member(host.name, api=api, raft=raft)
            await asyncio.sleep(RETRY_S)
        host.is_member, host.is_being_removed = True, False
        host.disk.wipe()
        self._list_members(host)
        host.world.after(0.0, host.boot)
        while not any(host.name in listed.voters for listed in self._committed()):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        self.finished += 1

    async def _remove(self, operator: Operator, host: NodeHost) -> None:
        host.is_being_removed = True
        while all(host.name in listed.addresses for listed in self._committed()):
            with contextlib.suppress(ShardCoordinatorError):
                await operator.remove_member(host.name)
            await asyncio.sleep(RETRY_S)
        host.is_member = False
        host.world.after(0.0, host.kill)
        self.finished += 1

    def _committed(self) -> list:
        """The committed member lists of the running nodes that know the latest change."""
        lists = [host.node.consensus._raft.quorum.committed for host in self.members if host.node]
        self._version = max([self._version, *(listed.version for listed in lists)])
        return [listed for listed in lists if listed.version == self._version]

    def _list_members(self, host: NodeHost) -> None:
        peers = {member.name: self._addresses[member.name] for member in self.members}
        host.settings = replace(host.settings, node=replace(host.settings.node, peers=peers))
