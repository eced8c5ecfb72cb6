"""Adds and removes nodes through the operator API, one at a time, while other faults go on."""

import asyncio
import contextlib
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from shard_coordinator import Operator, ShardCoordinatorError
from tests.sim.system.nodes import NodePlace
from tests.sim.system.programs import OperatorProgram

RETRY_S: Final = 0.2


class MemberChanges:
    """The membership changes of one run. The operator repeats each until it is committed."""

    def __init__(self, nodes: Mapping[str, NodePlace], operator: OperatorProgram) -> None:
        self._nodes, self._operator = nodes, operator
        self._addresses = {name: place.settings.node.peers[name] for name, place in nodes.items()}
        self.started = 0
        self.finished = 0
        self._version = 0
        for place in self.members:
            self._list_members(place)

    @property
    def members(self) -> list[NodePlace]:
        """The nodes that should be running."""
        return [place for place in self._nodes.values() if place.is_member]

    def toggle(self, name: str) -> None:
        """Remove a member, or add a node that is none."""
        place = self._nodes[name]
        if self.started == self.finished and self.members != [place]:
            self.started += 1
            change = self._remove if place.is_member else self._add
            self._operator.order(lambda operator: change(operator, place))

    async def _add(self, operator: Operator, place: NodePlace) -> None:
        api, raft = place.settings.api_url, self._addresses[place.name]
        while not any(place.name in listed.addresses for listed in self._committed()):
            with contextlib.suppress(ShardCoordinatorError):
                await operator.add_member(place.name, api=api, raft=raft)
            await asyncio.sleep(RETRY_S)
        place.is_member, place.is_being_removed = True, False
        place.disk.wipe()
        self._list_members(place)
        place.world.after(0.0, place.boot)
        while not any(place.name in listed.voters for listed in self._committed()):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        self.finished += 1

    async def _remove(self, operator: Operator, place: NodePlace) -> None:
        place.is_being_removed = True
        while all(place.name in listed.addresses for listed in self._committed()):
            with contextlib.suppress(ShardCoordinatorError):
                await operator.remove_member(place.name)
            await asyncio.sleep(RETRY_S)
        place.is_member = False
        place.world.after(0.0, place.kill)
        self.finished += 1

    def _committed(self) -> list:
        """The committed member lists of the running nodes that know the latest change."""
        lists = [
            place.node.consensus._raft.quorum.committed for place in self.members if place.node
        ]
        self._version = max([self._version, *(listed.version for listed in lists)])
        return [listed for listed in lists if listed.version == self._version]

    def _list_members(self, place: NodePlace) -> None:
        peers = {member.name: self._addresses[member.name] for member in self.members}
        place.settings = replace(place.settings, node=replace(place.settings.node, peers=peers))
