"""Plans and commits the addition or removal of a cluster member."""

from collections.abc import Callable
from functools import partial
from typing import Any

from aiohttp import web

from coordinator.api.admin.submit import respond_dry_run, submit_command
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import boolean, idempotency_key
from coordinator.consensus import ChangeRefused, Membership, NotLeader, TransferFailed
from coordinator.core.commands import Applied, ChangeMembers, Command, MoveMember

_Respond = Callable[[Applied], web.Response]


async def commit_addition(
    ctx: RequestContext[Any], move: MoveMember, respond: _Respond
) -> web.Response:
    """Add the node that `move` names, at its addresses."""

    def plan() -> tuple[Membership, Command]:
        planned = ctx.app.store.consensus.plan_add(move.node, move.raft)
        # The move overrides the settings that still have a removed node's former address.
        return planned, move if move.node in planned.removed else ChangeMembers(node=move.node)

    return await _commit(ctx, move.node, plan, respond, would=f"add {move.node} at {move.raft}")


async def commit_removal(ctx: RequestContext[Any], node: str, respond: _Respond) -> web.Response:
    """Remove `node` from the cluster."""

    def plan() -> tuple[Membership, Command]:
        return ctx.app.store.consensus.plan_remove(node), ChangeMembers(node=node)

    return await _commit(ctx, node, plan, respond, would=f"remove {node} from the cluster")


async def _commit(
    ctx: RequestContext[Any],
    node: str,
    plan: Callable[[], tuple[Membership, Command]],
    respond: _Respond,
    *,
    would: str,
) -> web.Response:
    """`plan` returns the new members, and the command that is logged with them."""
    store = ctx.app.store
    key = idempotency_key(ctx.request.headers)
    if key is not None and store.state.remembers(key):  # a retry must not repeat the change
        return await submit_command(ctx, ChangeMembers(node=node), respond, would=would)
    try:
        planned, command = plan()
        if boolean(ctx.query, "dry_run"):
            return respond_dry_run(ctx, would, node)
        if node == ctx.app.settings.node.name:
            raise NotLeader(await store.consensus.transfer_leadership())  # the client retries there
        execute = partial(store.change_members, planned)
        return await submit_command(ctx, command, respond, would=would, execute=execute)
    except (ChangeRefused, TransferFailed) as error:
        raise ApiError("conflict", f"cannot {would}: {error}") from None
