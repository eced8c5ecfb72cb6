"""Plans and commits the addition or removal of a cluster member."""

from collections.abc import Callable
from functools import partial
from typing import Any

from aiohttp import web

from coordinator.api.admin.submit import respond_dry_run, submit_command
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import boolean, idempotency_key
from coordinator.consensus import ChangeRefused, NotLeader, TransferFailed
from coordinator.core.commands import Applied, ChangeMembers, Command, MoveMember


async def change_members(
    ctx: RequestContext[Any],
    node: str,
    addresses: MoveMember | None,
    respond: Callable[[Applied], web.Response],
) -> web.Response:
    """Add `node` at `addresses`, or remove it if they are None."""
    store, consensus = ctx.app.store, ctx.app.store.consensus
    would = f"add {node} at {addresses.raft}" if addresses else f"remove {node} from the cluster"
    command: Command = ChangeMembers(node=node)
    key = idempotency_key(ctx.request.headers)
    if key is not None and store.state.remembers(key):  # a retry must not repeat the change
        return await submit_command(ctx, command, respond, would=would)
    try:
        planned = (
            consensus.plan_add(node, addresses.raft) if addresses else consensus.plan_remove(node)
        )
        if boolean(ctx.query, "dry_run"):
            return respond_dry_run(ctx, would, node)
        if node == ctx.app.settings.node.name:
            raise NotLeader(await consensus.transfer_leadership())  # the client retries there
        if addresses and node in planned.removed:
            command = addresses  # overrides the settings that still have its former address
        execute = partial(store.change_members, planned)
        return await submit_command(ctx, command, respond, would=would, execute=execute)
    except (ChangeRefused, TransferFailed) as error:
        raise ApiError("conflict", f"cannot {would}: {error}") from None
