"""Routes that create, show, update and delete namespaces."""

from typing import Any, Final

from aiohttp import web
from msgspec import UNSET

from coordinator.api.admin.mass_failure import alarm_views
from coordinator.api.admin.route_table import RouteTable
from coordinator.api.admin.submit import action_fields, submit_command
from coordinator.api.dispatch.context import RequestContext, timestamp
from coordinator.api.dispatch.parameters import FORCE, MISSING, NS
from coordinator.api.dispatch.route import Parameter
from coordinator.api.http.problems import ApiError, invalid
from coordinator.api.http.query import boolean
from coordinator.api.schemas.namespaces import (
    NamespaceRequest,
    NamespacesResponse,
    NamespaceView,
    PolicyRequest,
)
from coordinator.config.policy import (
    PolicyFields,
    contradictions,
    given_limits,
    merged,
    with_implied_fields,
)
from coordinator.core.commands import CreateNamespace, DeleteNamespace, SetPolicy
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.pools import placement_warnings
from coordinator.core.rules.admin import policy_differences
from coordinator.core.state.namespace import NamespaceState
from coordinator.store import added_fields
from shard_coordinator.wire.protocol import FieldProblem

routes: Final = RouteTable()
_SKIPPED_CHARACTERS_MAX: Final = 500


@routes.read(
    "/v1/namespaces",
    "namespaces.list_all",
    NamespacesResponse,
    errors=MISSING,
    filters_namespaces=True,
)
async def list_namespaces(ctx: RequestContext[None]) -> web.Response:
    """List the namespaces that the caller may see."""
    cluster_id, may_see = ctx.app.cluster_id, ctx.caller.namespaces.admits
    namespaces = sorted(ctx.app.store.state.namespaces.items())
    views = [_namespace_view(state, cluster_id) for name, state in namespaces if may_see(name)]
    return ctx.respond(NamespacesResponse(namespaces=views))


@routes.read(NS, "namespaces.show", NamespaceView, errors=MISSING)
async def show_namespace(ctx: RequestContext[None]) -> web.Response:
    """Show a namespace and its policy."""
    return _respond(ctx)


@routes.action(
    NS,
    "namespaces.create",
    NamespaceView,
    method="PUT",
    statuses=(200, 201),
    errors=("namespace_exists", "quota_exceeded"),
)
async def create_namespace(ctx: RequestContext[NamespaceRequest]) -> web.Response:
    """Create a namespace if it does not exist.

    If it exists with the same kind and shard count, the response is 200 and its policy is kept.
    """
    name, body = ctx.namespace_name, ctx.body
    check_size(body.kind, body.shard_count)
    policy = _merge_policy(ctx, Policy(), body.policy)
    state = ctx.app.store.state
    existing, warning = state.namespaces.get(name), _growth_warning(policy, body.policy)
    if existing is not None:
        kept = existing.info.policy
        warning = _growth_warning(kept, body.policy)
        if skipped := ", ".join(policy_differences(kept, merged(kept, body.policy))):
            warning = (
                f"namespace {name} exists and keeps its different policy; update it to apply"
                f" {skipped[:_SKIPPED_CHARACTERS_MAX]}"
            )
        # An existing namespace keeps its policy, so this request must not raise the cluster's
        # format.
        policy = added_fields.limited_to(policy, state.format)
    command = CreateNamespace(
        namespace=name,
        kind=body.kind,
        shard_count=body.shard_count or 0,
        policy=policy,
        at_ms=ctx.app.clock.wall_ms(),
    )
    return await submit_command(
        ctx,
        command,
        lambda applied: _respond(ctx, 201 if applied.created else 200),
        would=f"create the {body.kind} namespace {name} if it does not exist",
        shards=body.shard_count,
        warnings=[warning],
    )


@routes.action(
    NS, "namespaces.change", NamespaceView, method="PATCH", errors=(*MISSING, "precondition_failed")
)
async def update_policy(ctx: RequestContext[PolicyRequest]) -> web.Response:
    """Change policy fields."""
    info = ctx.namespace.info
    expected = _parse_if_match(ctx)
    command = SetPolicy(
        **action_fields(ctx),
        policy=_merge_policy(ctx, info.policy, ctx.body.policy),
        # The command replaces the whole policy, so it must fail after a concurrent change.
        expected_version=info.policy_version if expected is None else expected,
    )
    would = f"change the policy of namespace {info.name}"
    fields = ctx.body.policy
    sets_limits = (fields.pools, fields.max_shards_per_executor) != (UNSET, UNSET)
    warnings = [_growth_warning(command.policy, fields)]
    if sets_limits:
        warnings += placement_warnings(ctx.namespace, command.policy)
    return await submit_command(
        ctx, command, lambda _: _respond(ctx), would=would, warnings=warnings
    )


@routes.action(
    NS,
    "namespaces.delete",
    None,
    method="DELETE",
    statuses=(204,),
    errors=(*MISSING, "namespace_not_empty"),
    parameters=(Parameter("confirm", "Repeat the namespace name.", is_required=True), FORCE),
)
async def delete_namespace(ctx: RequestContext[None]) -> web.Response:
    """Delete a namespace and everything in it."""
    name = ctx.namespace_name
    if ctx.query.get("confirm") != name:
        raise invalid("confirm", f"must repeat the namespace's name: ?confirm={name}")
    namespace = ctx.app.store.state.namespaces.get(name)
    return await submit_command(
        ctx,
        DeleteNamespace(namespace=name, force=boolean(ctx.query, "force")),
        lambda _: web.Response(status=204),
        would=f"delete namespace {name} and everything in it",
        shards=0 if namespace is None else len(namespace.shards),
    )


def _parse_if_match(ctx: RequestContext[Any]) -> int | None:
    """Return the policy version in If-Match, or None if the header is absent or `*`."""
    text = ctx.request.headers.get("If-Match", "*").strip()
    if text == "*":
        return None
    digits = text.strip('"')
    if not (digits.isascii() and digits.isdigit() and len(digits) <= 15):
        raise ApiError("precondition_failed", f"If-Match: {text[:40]!r} is not a policy version")
    return int(digits)


def check_size(kind: NamespaceKind, shard_count: int | None) -> None:
    """Raise `invalid` unless exactly a fixed namespace has a shard count."""
    if kind is NamespaceKind.FIXED and shard_count is None:
        raise invalid("shard_count", "is required for a fixed namespace")
    if kind is NamespaceKind.OPEN and shard_count is not None:
        raise invalid("shard_count", "is not allowed for an open namespace")


def check_policy(policy: Policy) -> None:
    """Raise `invalid` if fields of the policy contradict each other."""
    errors = tuple(FieldProblem(f"policy.{path}", text) for path, text in contradictions(policy))
    if errors:
        raise ApiError("invalid", f"{errors[0].path}: {errors[0].message}", errors=errors)


def _merge_policy(ctx: RequestContext[Any], base: Policy, fields: PolicyFields) -> Policy:
    policy = merged(base, fields)
    check_policy(policy)
    # During an upgrade, a value that the user did not set must not get the request rejected.
    implied = with_implied_fields(policy, fields)
    readable = ctx.app.store.consensus.format_for_all
    return added_fields.with_added_from(added_fields.limited_to(implied, readable), policy)


def _growth_warning(stored: Policy, fields: PolicyFields) -> str | None:
    """Warn if the request sets a limit that the stored policy does not record as set."""
    if not (names := sorted(given_limits(fields) - stored.balancer.fixed_limit_names)):
        return None
    return (
        f"quick moves can still exceed {' and '.join(names)}; update the namespace with the same"
        " values"
    )


def _respond(ctx: RequestContext[Any], status: int = 200) -> web.Response:
    namespace = ctx.namespace
    headers = ctx.app.freshness(namespace) | {"ETag": f'"{namespace.info.policy_version}"'}
    return ctx.respond(_namespace_view(namespace, ctx.app.cluster_id), status, headers)


def _namespace_view(namespace: NamespaceState, cluster_id: str) -> NamespaceView:
    info = namespace.info
    return NamespaceView(
        namespace=info.name,
        kind=info.kind,
        shard_count=info.shard_count if info.kind is NamespaceKind.FIXED else None,
        policy=info.policy,
        policy_version=info.policy_version,
        executors=len(namespace.executors),
        shards=len(namespace.shards),
        recovering=info.window is not None,
        created_at=timestamp(info.created_at_ms),
        cursor=f"{cluster_id}:{namespace.revision}",
        alarms=alarm_views(namespace),
    )
