"""Tells adding a member from moving one. The API has one route for both, and decides by name."""

from dataclasses import replace

from shard_coordinator import errors, views
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection


async def check_move(connection: Connection, node: str, timeout_s: float) -> None:
    """Raise `Conflict` unless `node` is a member."""
    members = await _members(connection, timeout_s)
    if node not in members:
        raise errors.Conflict(
            f"{node!r} is not one of the members ({', '.join(members)}); correct the name, or add "
            "a new node with add-member",
            reason="conflict",
        )


async def check_add(connection: Connection, node: str, raft: str, timeout_s: float) -> None:
    """Raise `Conflict` if `node` is a voter at another address."""
    member = (await _members(connection, timeout_s)).get(node)
    if member is not None and member.role != "learner" and member.address != raft:
        raise errors.Conflict(
            f"{node} is already a member, at {member.address}; choose another name, or change its "
            "address with move-member",
            reason="conflict",
        )


async def _members(connection: Connection, timeout_s: float) -> dict[str, views.NodeView]:
    call = replace(calls.cluster(), needs_leader=True)
    view = await connection.send(call, timeout_s=timeout_s)
    if view.node != view.leader:  # it may be behind, and its response has named the leader
        view = await connection.send(call, timeout_s=timeout_s)
    return {member.node: member for member in view.nodes}
