"""Routes that drain and cordon executors, hosts and zones.

An action on a host or zone also applies to executors that join it later.
"""

import asyncio
import secrets
from collections.abc import Container, Iterator
from functools import partial
from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.action_warnings import known_locations, no_executors
from coordinator.api.admin.drain_checks import commit_drain, recent_overload
from coordinator.api.admin.drain_views import drain_views
from coordinator.api.admin.executors import NO_EXECUTOR, cordon_view, respond_executor
from coordinator.api.admin.other_namespaces import find_uses_elsewhere
from coordinator.api.admin.previews import preview_checked_drain
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import (
    OriginFields,
    action_fields,
    expiry_ms,
    for_duration,
    submit_command,
)
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import EXECUTOR, HOST, NS, ZONE
from coordinator.api.dispatch.route import LeaderForwarding
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import shard_key
from coordinator.api.schemas.actions import ReasonRequest
from coordinator.api.schemas.executors import (
    CordonRequest,
    DrainRequest,
    DrainsResponse,
    ExecutorView,
)
from coordinator.core.commands import (
    Applied,
    EndCordon,
    EndDrain,
    Entry,
    Outcome,
    StartCordon,
    StartDrain,
)
from coordinator.core.model.actions import Cordon, Drain, Target, targets_of
from coordinator.core.model.types import TargetKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.leader.plan_worker import run_cooperatively
from shard_coordinator.views import DrainView, HostView, ZoneView

routes: Final = RouteTable()
_NAMED_MAX: Final = 10

_ERRORS: Final = ("drain_not_found", "quota_exceeded", "would_overload")
_executor_action = partial(routes.action, statuses=(200, 202), errors=(*_ERRORS, *NO_EXECUTOR))
_group_action = partial(routes.action, statuses=(200, 202), errors=_ERRORS)


@_group_action(f"{ZONE}/drain", "zones.drain", DrainView)
@_group_action(f"{HOST}/drain", "hosts.drain", DrainView)
@_executor_action(f"{EXECUTOR}/drain", "executors.drain", DrainView)
async def start_drain(ctx: RequestContext[DrainRequest]) -> web.Response:
    """Move all shards away and assign no new ones.

    The response is 202 while shards or work remain. Poll the drain until its `result` is `ok`.
    """
    kind, name = target = _target(ctx)
    overload = recent_overload(ctx, ctx.namespace_name, target)
    await asyncio.sleep(0)  # that has read the whole fleet, and the check reads it again
    namespace = ctx.namespace
    existing, command = namespace.drains.get(target), build_drain(ctx, namespace, target)

    async def respond(applied: Applied) -> web.Response:
        view = await _find_drain(ctx, applied.resource)
        view.warnings.extend(overload)
        return ctx.respond(view, 200 if view.state == "drained" else 202)

    would = f"drain {kind} {name}{for_duration(ctx.body.expires_in_s)}"
    return await submit_command(
        ctx,
        command,
        respond,
        would=would,
        preview=partial(preview_checked_drain, ctx, target),
        execute=partial(commit_drain, ctx, target),
        warnings=[
            *_no_executors(ctx, target),
            *overload,
            *other_expiry(existing, command, "drain"),
        ],
    )


def build_drain(
    ctx: RequestContext[DrainRequest], namespace: NamespaceState, target: Target
) -> StartDrain:
    """Build the command for a requested drain."""
    fields = OriginFields(
        namespace=namespace.info.name, by=ctx.actor, at_ms=ctx.app.clock.wall_ms()
    )
    until_ms = expiry_ms(fields, ctx.body.expires_in_s)
    kind, name = target
    return StartDrain(
        **fields,
        reason=ctx.body.reason,
        id=f"d-{secrets.token_hex(6)}",
        kind=kind,
        target=name,
        until_ms=until_ms,
        replaces_expiry=_replaces_expiry(namespace.drains.get(target), until_ms),
        records_result=True,
    )


@_group_action(f"{ZONE}/undrain", "zones.undrain", ZoneView)
@_group_action(f"{HOST}/undrain", "hosts.undrain", HostView)
@_executor_action(f"{EXECUTOR}/undrain", "executors.undrain", ExecutorView)
async def end_drain(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """End a drain."""
    kind, name = _target(ctx)
    command = EndDrain(**action_fields(ctx), kind=kind, target=name)
    would = f"end the drain of {kind} {name}"
    warnings = _end_warnings(ctx, ctx.namespace.drains, "drain")
    return await submit_command(
        ctx, command, lambda _: _respond_target(ctx), would=would, warnings=warnings
    )


@_group_action(f"{ZONE}/cordon", "zones.cordon", ZoneView)
@_group_action(f"{HOST}/cordon", "hosts.cordon", HostView)
@_executor_action(f"{EXECUTOR}/cordon", "executors.cordon", ExecutorView)
async def start_cordon(ctx: RequestContext[CordonRequest]) -> web.Response:
    """Assign no new shards, without emptying the target."""
    fields, (kind, name) = action_fields(ctx), _target(ctx)
    until_ms = expiry_ms(fields, ctx.body.expires_in_s)
    existing, execute = ctx.namespace.cordons.get((kind, name)), None
    if existing is not None and existing.is_automatic:
        existing, execute = None, partial(_replace_cordon, ctx)
    command = StartCordon(
        **fields,
        kind=kind,
        target=name,
        until_ms=until_ms,
        replaces_expiry=_replaces_expiry(existing, until_ms),
    )
    would = f"cordon {kind} {name}{for_duration(ctx.body.expires_in_s)}"
    warnings = [
        *_no_executors(ctx, (kind, name)),
        *other_expiry(existing, command, "cordon"),
    ]
    return await submit_command(
        ctx,
        command,
        lambda _: _respond_target(ctx),
        would=would,
        warnings=warnings,
        execute=execute,
    )


async def _replace_cordon(ctx: RequestContext[CordonRequest], start: Entry) -> Outcome:
    """Replace the leader's cordon, which would end by itself, with the operator's.

    Both commands are proposed at once, so that the leader cannot set its own again between them.
    """
    end = EndCordon(**action_fields(ctx), kind=TargetKind.EXECUTOR, target=ctx.executor)
    _, outcome = await asyncio.gather(ctx.app.store.execute(end), ctx.app.store.execute(start))
    return outcome


@_group_action(f"{ZONE}/uncordon", "zones.uncordon", ZoneView)
@_group_action(f"{HOST}/uncordon", "hosts.uncordon", HostView)
@_executor_action(f"{EXECUTOR}/uncordon", "executors.uncordon", ExecutorView)
async def end_cordon(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """End a cordon."""
    kind, name = _target(ctx)
    command = EndCordon(**action_fields(ctx), kind=kind, target=name)
    would = f"uncordon {kind} {name}"
    warnings = _end_warnings(ctx, ctx.namespace.cordons, "cordon")
    return await submit_command(
        ctx, command, lambda _: _respond_target(ctx), would=would, warnings=warnings
    )


@routes.read(f"{NS}/drains", "drains.list_all", DrainsResponse, leader=LeaderForwarding.PREFERRED)
async def list_drains(ctx: RequestContext[None]) -> web.Response:
    """List active drains."""
    namespace = ctx.namespace
    drains = sorted(namespace.drains.values(), key=lambda drain: (drain.since_ms, drain.id))
    views = await drain_views(ctx, drains)
    response = DrainsResponse(
        drains=views,
        elsewhere=await run_cooperatively(find_uses_elsewhere(ctx, drains)),
        has_hidden_namespaces=bool(ctx.caller.namespaces),
    )
    return ctx.respond_read(response, namespace)


@routes.read(
    f"{NS}/drains/{{drain}}",
    "drains.show",
    DrainView,
    leader=LeaderForwarding.PREFERRED,
    errors=("drain_not_found",),
)
async def show_drain(ctx: RequestContext[None]) -> web.Response:
    """Show a drain's progress."""
    return ctx.respond_read(await _find_drain(ctx, ctx.path["drain"]), ctx.namespace)


def _target(ctx: RequestContext[Any]) -> Target:
    if "zone" in ctx.path:
        return TargetKind.ZONE, shard_key(ctx.path["zone"], "zone")  # The same syntax.
    if "host" in ctx.path:
        return TargetKind.HOST, ctx.host
    return TargetKind.EXECUTOR, ctx.executor


def _no_executors(
    ctx: RequestContext[Any], target: Target, *, is_expected: bool = False
) -> list[str]:
    """Warn of a target without executors here. One that another namespace has is not misspelt."""
    warnings = no_executors(ctx.namespace, target)
    if warnings and target in known_locations(ctx.app.store.state.namespaces):
        return [] if is_expected else no_executors(ctx.namespace, target, suggest=False)
    return warnings


def _replaces_expiry(existing: Drain | Cordon | None, until_ms: int | None) -> bool:
    return existing is not None and existing.until_ms != until_ms


def other_expiry(
    existing: Drain | Cordon | None, command: StartDrain | StartCordon, what: str
) -> Iterator[str]:
    """Warn if the command asks for another expiry than the existing action has."""
    if existing is not None and existing.until_ms != command.until_ms:
        end = "never" if existing.until_ms is None else timestamp(existing.until_ms)
        subject = f"{existing.kind} {existing.target}"
        yield f"{subject} already has a {what}; this replaces its expiry ({end})"


def _end_warnings(ctx: RequestContext[Any], active: Container[Target], what: str) -> Iterator[str]:
    """Warn if the target has no such action or no executors, or if others keep them closed.

    Raises ApiError for an unknown executor without the action.
    """
    namespace, ended = ctx.namespace, _target(ctx)
    kind, name = ended
    if ended not in active:
        is_known = name in namespace.executors or name in namespace.reservations
        if kind is TargetKind.EXECUTOR and not is_known:
            raise ApiError("executor_not_found", f"executor {name!r} is not registered")
        yield f"{kind} {name} had no {what} of its own"
    elif active is namespace.cordons and namespace.cordons[ended].is_automatic:
        yield f"{name} is cut off, so the leader will cordon it again"
    yield from _no_executors(ctx, ended, is_expected=ended in active)
    closed = [
        executor.id
        for executor in namespace.covered(ended)
        if any(
            target in table and not (table is active and target == ended)
            for table in (namespace.drains, namespace.cordons)
            for target in targets_of(executor)
        )
    ]
    if closed:
        more = f" and {len(closed) - _NAMED_MAX} more" if len(closed) > _NAMED_MAX else ""
        yield f"another drain or cordon still covers {', '.join(closed[:_NAMED_MAX])}{more}"


def _respond_target(ctx: RequestContext[Any]) -> web.Response:
    if "executor" in ctx.path:
        return respond_executor(ctx)
    namespace, target = ctx.namespace, _target(ctx)
    drain, cordon = namespace.drains.get(target), namespace.cordons.get(target)
    kind, name = target
    status = "draining" if drain else "cordoned" if cordon else "active"
    drain_id = drain.id if drain else None
    executors = [executor.id for executor in namespace.covered(target)]
    if kind is TargetKind.HOST:
        return ctx.respond(HostView(name, status, drain_id, cordon_view(cordon), executors))
    return ctx.respond(ZoneView(name, status, drain_id, cordon_view(cordon), executors))


async def _find_drain(ctx: RequestContext[Any], drain_id: str) -> DrainView:
    for drain in ctx.namespace.drains.values():
        if drain.id == drain_id:
            (view,) = await drain_views(ctx, [drain])
            return view
    detail = f"drain {drain_id[:64]!r} was ended by an undrain or an expiry, or never existed"
    raise ApiError("drain_not_found", detail)
