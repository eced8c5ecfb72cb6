"""Routes that drain a host in all namespaces.

Every namespace gets an ordinary drain, even one without an executor on the host. Otherwise a worker
that starts there just before the reboot would get shards.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import batched
from typing import Any, Final

from aiohttp import web

from coordinator.api.admin.action_warnings import closest_host
from coordinator.api.admin.drain_checks import check_headroom, in_turn, is_retry, recent_overload
from coordinator.api.admin.drains import build_drain, other_expiry
from coordinator.api.admin.host_views import NAMESPACE_WORK, read_host
from coordinator.api.admin.host_waits import respond_with_result
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import PredictedEffect, require_applied, submit_command
from coordinator.api.dispatch.context import RequestContext
from coordinator.api.dispatch.parameters import WAIT
from coordinator.api.dispatch.route import LeaderForwarding, Parameter
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import boolean
from coordinator.api.schemas.actions import ReasonRequest
from coordinator.api.schemas.executors import DrainRequest
from coordinator.api.schemas.hosts import HostSummary
from coordinator.core.commands import Applied, EndDrain, Entry, Outcome, Reason, Refused, StartDrain
from coordinator.core.model.actions import targets_of
from coordinator.core.model.types import TargetKind
from coordinator.core.planner import Incremental
from coordinator.core.state.namespace import NamespaceState
from coordinator.leader.plan_worker import run_cooperatively
from shard_coordinator._support.plurals import counted

routes: Final = RouteTable()

_HOST: Final = "/v1/hosts/{host}"
_WAIT: Final = replace(
    WAIT, description="How long to wait for the result: 0 to 300 s, such as 60s or 1m30s."
)
_STRICT: Final = Parameter(
    "strict",
    "With `wait`: succeed only once the moved shards run, and no other executor is backed off"
    " or cut off.",
    kind="boolean",
)
_ERRORS: Final = ("host_not_found", "drain_failed", "too_many_waiters", "shutting_down")
_COMMITS_AT_ONCE: Final = 50
_EXECUTOR_WORK: Final = 50
"""What one executor adds to the cost of a check, in the unit of `Incremental`."""


@routes.read(
    _HOST,
    "hosts.show",
    HostSummary,
    leader=LeaderForwarding.REQUIRED,
    parameters=(_WAIT, _STRICT),
    statuses=(200, 202),
    errors=(*_ERRORS, "conflict"),
)
async def show_host(ctx: RequestContext[None]) -> web.Response:
    """Show a host and its drains in all namespaces.

    With `wait`, the status gives the result, as in the response to a drain.
    """
    is_strict = _is_strict(ctx)
    await run_cooperatively(_require_known(ctx))
    if "wait" in ctx.query:
        return await respond_with_result(ctx, is_strict=is_strict)
    return ctx.respond((await read_host(ctx)).summary)


@routes.action(
    f"{_HOST}/drain",
    "hosts.drain_everywhere",
    HostSummary,
    parameters=(_WAIT, _STRICT),
    statuses=(200, 202),
    errors=(*_ERRORS, "quota_exceeded", "would_overload"),
)
async def drain_host(ctx: RequestContext[DrainRequest]) -> web.Response:
    """Drain a host in all namespaces, or in none if one would refuse.

    Only 200 means that the host is empty, no state was lost, and no moved shard fails. After 202,
    repeat the request. With `wait`, a drain that has done harm gets `drain_failed`.
    """
    _ = ctx.wait_s  # an invalid one must start no drain
    is_strict = _is_strict(ctx)
    await run_cooperatively(_require_known(ctx))
    overload = await run_cooperatively(_overload_warnings(ctx))
    target = (TargetKind.HOST, ctx.host)
    commands = [build_drain(ctx, namespace, target) for namespace in _namespaces(ctx)]

    async def preview() -> PredictedEffect:
        await run_cooperatively(_check_all(ctx, commands))
        return PredictedEffect(shards=(await read_host(ctx)).summary.shards_left)

    async def respond(_: Applied) -> web.Response:
        if "wait" in ctx.query:
            return await respond_with_result(ctx, is_strict=is_strict, warnings=overload)
        summary = (await read_host(ctx)).summary
        summary.warnings.extend(overload)
        return ctx.respond(summary, 200 if summary.result in ("ok", "restored") else 202)

    return await submit_command(
        ctx,
        commands[-1],
        respond,
        would=f"drain host {ctx.host} in all namespaces",
        preview=preview,
        execute=partial(_commit_all, ctx, commands, partial(_check_all, ctx, commands)),
        warnings=[*overload, *_expiry_warnings(ctx, commands)],
    )


@routes.action(
    f"{_HOST}/undrain",
    "hosts.undrain_everywhere",
    HostSummary,
    errors=("host_not_found",),
)
async def undrain_host(ctx: RequestContext[ReasonRequest]) -> web.Response:
    """End a host's drains in all namespaces."""
    kind, host = target = (TargetKind.HOST, ctx.host)
    has_drain = any(target in namespace.drains for namespace in _namespaces(ctx))
    if not has_drain:
        await run_cooperatively(_require_known(ctx))
    namespaces, at_ms = _namespaces(ctx), ctx.app.clock.wall_ms()
    end = partial(EndDrain, kind=kind, target=host, reason=ctx.body.reason, by=ctx.actor)
    commands = [end(namespace=namespace.info.name, at_ms=at_ms) for namespace in namespaces]
    warnings = [] if has_drain else [f"host {host} had no drain of its own"]
    if closed := [one.info.name for one in namespaces if _has_other_action(one, host)]:
        warnings.append(
            f"another drain or cordon still covers executors on {host} in"
            f" {counted(len(closed), 'namespace')}, such as {closed[0]}"
        )

    async def respond(_: Applied) -> web.Response:
        return ctx.respond((await read_host(ctx)).summary)

    return await submit_command(
        ctx,
        commands[-1],
        respond,
        would=f"end the drains of host {host} in all namespaces",
        execute=partial(_commit_all, ctx, commands, None),
        warnings=warnings,
    )


def _is_strict(ctx: RequestContext[Any]) -> bool:
    is_strict = boolean(ctx.query, "strict")
    if is_strict and "wait" not in ctx.query:
        raise invalid("strict", "needs `wait`, as in ?wait=60s&strict=true")
    return is_strict


def _expiry_warnings(ctx: RequestContext[Any], commands: Sequence[StartDrain]) -> list[str]:
    """Describe the first expiry that changes. A header has no room for those of all namespaces."""
    changes = []
    for command in commands:
        drains = ctx.app.store.state.namespaces[command.namespace].drains
        texts = other_expiry(drains.get((command.kind, command.target)), command, "drain")
        changes += [f"{command.namespace}: {text}" for text in texts]
    if len(changes) <= 1:
        return changes
    return [f"{changes[0]}, and that in {counted(len(changes) - 1, 'other namespace')}"]


def _overload_warnings(ctx: RequestContext[Any]) -> Incremental[list[str]]:
    """Describe the first namespace that its recent loads would overload, and count the others."""
    target, texts = (TargetKind.HOST, ctx.host), []
    for namespace in _namespaces(ctx):
        if namespace.covered(target):
            name = namespace.info.name
            texts += [f"{name}: {text}" for text in recent_overload(ctx, name, target)]
        yield NAMESPACE_WORK + _EXECUTOR_WORK * len(namespace.executors)
    if len(texts) <= 1:
        return texts
    return [texts[0], f"the drain also overloads {counted(len(texts) - 1, 'other namespace')}"]


def _namespaces(ctx: RequestContext[Any]) -> list[NamespaceState]:
    namespaces = ctx.app.store.state.namespaces
    if not namespaces:
        raise ApiError("host_not_found", "the cluster has no namespace")
    return [namespaces[name] for name in sorted(namespaces)]


def _has_other_action(namespace: NamespaceState, host: str) -> bool:
    own = (TargetKind.HOST, host)
    targets = (target for executor in namespace.covered(own) for target in targets_of(executor))
    return any(
        one in namespace.cordons or (one in namespace.drains and one != own) for one in targets
    )


def _require_known(ctx: RequestContext[Any]) -> Incremental[None]:
    """Refuse a host on which no executor is known to have run. Its workers may be down by now."""
    host, namespaces, hosts = ctx.host, _namespaces(ctx), set[str]()
    for namespace in namespaces:
        drain = namespace.drains.get((TargetKind.HOST, host))
        if host in namespace.locations(TargetKind.HOST) or (drain is not None and drain.moved):
            return
    for namespace in namespaces:
        if any(event.host == host and event.executor for event in namespace.events.rare):
            return
        hosts.update(namespace.locations(TargetKind.HOST))
        yield NAMESPACE_WORK + len(namespace.events)
    hint = f"; did you mean {match!r}?" if (match := closest_host(host, hosts)) else ""
    raise ApiError("host_not_found", f"no executor is known to have run on host {host!r}{hint}")


def _check_all(ctx: RequestContext[Any], commands: Sequence[StartDrain]) -> Incremental[None]:
    for command in commands:
        name, target = command.namespace, (command.kind, command.target)
        if (namespace := ctx.app.store.state.namespaces.get(name)) is None:
            continue
        try:
            require_applied(command, ctx.app.store.check(command))
            if namespace.covered(target):
                check_headroom(ctx, name, target)
        except ApiError as error:
            error.detail = f"no drain has begun, because of namespace {name!r}: {error.detail}"
            raise
        yield NAMESPACE_WORK + _EXECUTOR_WORK * len(namespace.executors)


async def _commit_all(
    ctx: RequestContext[Any],
    commands: Sequence[StartDrain | EndDrain],
    check: Callable[[], Incremental[None]] | None,
    last: Entry,
) -> Outcome:
    """Commit the commands. `last` is the last of them, with the request's idempotency key.

    That key is thus remembered only once all are committed, so a retry completes a request that an
    election has interrupted.
    """
    store, others = ctx.app.store, commands[:-1]

    async def commit(entry: Entry) -> Outcome:
        outcome = await store.execute(entry)
        was_deleted = isinstance(outcome, Refused) and outcome.reason is Reason.NAMESPACE_NOT_FOUND
        return Applied() if was_deleted else outcome

    async def check_and_commit() -> Outcome:
        if is_retry(ctx, last):
            return await commit(last)
        if check is not None:
            await run_cooperatively(check())
        for batch in batched(others, _COMMITS_AT_ONCE):
            outcomes = await asyncio.gather(*map(commit, batch))
            for command, outcome in zip(batch, outcomes, strict=True):
                require_applied(command, outcome)
        return await commit(last)

    return await in_turn(ctx, check_and_commit)
