"""The route table, from which the server, the OpenAPI document and docs/reference/api.md are built.

Operator routes are declared next to their handlers in `admin`. The executor and router routes are
the busiest, so they come first.
"""

from dataclasses import replace
from functools import partial
from typing import Any, Final

from coordinator.api.admin import (
    balance,
    charts,
    cluster,
    drains,
    epochs,
    events,
    export,
    hosts,
    mass_failure,
    namespaces,
    plans,
    pools,
    restore,
    shard_actions,
    shards,
    wakes,
)
from coordinator.api.admin import executors as admin_executors
from coordinator.api.admin import jobs as admin_jobs
from coordinator.api.auth.permissions import Permission
from coordinator.api.dispatch.parameters import (
    AFTER,
    BY_EXECUTOR,
    CONSISTENCY,
    EXECUTOR,
    INCARNATION,
    MISSING,
    NS,
    SHARD,
    WAIT,
    WATCH,
)
from coordinator.api.dispatch.route import (
    HEARTBEAT_BYTES,
    LIST_BYTES,
    Handler,
    LeaderForwarding,
    Parameter,
    Route,
)
from coordinator.api.handlers import (
    acknowledgements,
    assignments,
    dashboard,
    deregistration,
    heartbeats,
    idle_offers,
    jobs,
    routing,
    system,
    unreachable_ports,
)
from coordinator.api.schemas.data_plane import (
    AcksRequest,
    AssignmentsResponse,
    CursorResponse,
    HeartbeatResponse,
    IdleOfferRequest,
    OwnersRequest,
    OwnersResponse,
)
from coordinator.api.schemas.jobs import JobsRequest, JobsResponse
from coordinator.core.model.reports import HeartbeatRequest, RouterReport
from shard_coordinator.wire.protocol import (
    CallKeysAnswer,
    DepartedAnswer,
    IdleOfferAnswer,
    OwnerAnswer,
    RoutingAnswer,
)

_DATA_PLANE: Final = (
    Route(
        method="POST",
        path=f"{EXECUTOR}/heartbeat",
        operation_id="executors.heartbeat",
        handler=heartbeats.heartbeat,
        audience="executor",
        permission=Permission.REPORT,
        summary="Register, renew the lease and report load.",
        batch_delay_s=heartbeats.batch_delay_s,
        leader=LeaderForwarding.REQUIRED,
        body=HeartbeatRequest,
        body_bytes_max=HEARTBEAT_BYTES,
        response=HeartbeatResponse,
        reasons=(
            "namespace_not_found",
            "incarnation_closed",
            "stale_sequence",
            "conflict",
            "cluster_full",
            "quota_exceeded",
            "recovering",
            "outcome_unknown",
        ),
        has_msgpack=True,
    ),
    Route(
        method="GET",
        path=f"{SHARD}/owner",
        operation_id="routers.owner",
        handler=routing.owner,
        audience="router",
        permission=Permission.LOOK_UP,
        summary="Look up a shard's owner.",
        parameters=(
            Parameter(
                "create",
                "Create an unknown shard in an open namespace. Default: true, if the caller may.",
                "boolean",
            ),
            CONSISTENCY,
        ),
        response=OwnerAnswer,
        reasons=(
            "namespace_not_found",
            "shard_not_found",
            "shard_parked",
            "shard_unassigned",
            "quota_exceeded",
            *WATCH,
        ),
    ),
    Route(
        method="GET",
        path=f"{EXECUTOR}/assignments",
        operation_id="executors.assignments",
        handler=assignments.assignments,
        audience="executor",
        permission=Permission.FOLLOW,
        summary="Get or follow an executor's assignments.",
        parameters=(INCARNATION, AFTER, WAIT, CONSISTENCY),
        response=AssignmentsResponse,
        statuses=(200, 304),
        reasons=("namespace_not_found", "executor_not_found", "incarnation_closed", *WATCH),
        has_msgpack=True,
    ),
    Route(
        method="GET",
        path=f"{NS}/routing",
        operation_id="routers.routing",
        handler=routing.routing,
        audience="router",
        permission=Permission.LOOK_UP,
        summary="Get or follow the routing table.",
        parameters=(AFTER, WAIT, CONSISTENCY),
        response=RoutingAnswer,
        statuses=(200, 304),
        reasons=(*MISSING, *WATCH),
        has_msgpack=True,
    ),
    Route(
        method="GET",
        path=f"{NS}/routing/departed",
        operation_id="routers.departed",
        handler=routing.departed,
        audience="router",
        permission=Permission.LOOK_UP,
        summary="Get the addresses of an executor that has recently left.",
        parameters=(
            replace(BY_EXECUTOR, description="The executor's name.", is_required=True),
            CONSISTENCY,
        ),
        response=DepartedAnswer,
        reasons=MISSING,
    ),
    Route(
        method="GET",
        path=f"{NS}/routing/call-keys",
        operation_id="routers.call_keys",
        handler=routing.call_keys,
        audience="router",
        permission=Permission.CALL,
        summary="Get the secret keys for calls to executors.",
        parameters=(CONSISTENCY,),
        response=CallKeysAnswer,
        reasons=MISSING,
    ),
    Route(
        method="POST",
        path=f"{NS}/routing/unreachable",
        operation_id="routers.unreachable",
        handler=unreachable_ports.report,
        audience="router",
        permission=Permission.CALL,
        summary="Report ports for calls that give no response.",
        leader=LeaderForwarding.REQUIRED,
        body=RouterReport,
        body_bytes_max=LIST_BYTES,
        statuses=(204,),
        reasons=MISSING,
    ),
    Route(
        method="POST",
        path=f"{NS}/owners",
        operation_id="routers.owners",
        handler=routing.owners,
        audience="router",
        permission=Permission.LOOK_UP,
        summary="Look up the owners of several shards.",
        leader=LeaderForwarding.REQUIRED,
        body=OwnersRequest,
        body_bytes_max=LIST_BYTES,
        response=OwnersResponse,
        reasons=("namespace_not_found", "outcome_unknown", *WATCH),
    ),
    Route(
        method="POST",
        path=f"{EXECUTOR}/acks",
        operation_id="executors.acks",
        handler=acknowledgements.acks,
        audience="executor",
        permission=Permission.REPORT,
        summary="Report released, prepared, failed, idle or finished shards.",
        leader=LeaderForwarding.REQUIRED,
        body=AcksRequest,
        body_bytes_max=LIST_BYTES,
        response=CursorResponse,
        reasons=(
            "namespace_not_found",
            "incarnation_closed",
            "outcome_unknown",
            "rate_limited",
            "recovering",
            "conflict",
        ),
    ),
    Route(
        method="POST",
        path=f"{EXECUTOR}/idle",
        operation_id="executors.idle",
        handler=idle_offers.offer,
        audience="executor",
        permission=Permission.REPORT,
        summary="Offer the places of idle shards, and wait up to 2 s until some are needed.",
        leader=LeaderForwarding.REQUIRED,
        body=IdleOfferRequest,
        response=IdleOfferAnswer,
        reasons=("namespace_not_found", "executor_not_found", *WATCH),
    ),
    Route(
        method="POST",
        path=f"{EXECUTOR}/jobs",
        operation_id="executors.jobs",
        handler=jobs.sync,
        audience="executor",
        permission=Permission.REPORT,
        summary="Write and read the records of scheduled jobs.",
        leader=LeaderForwarding.REQUIRED,
        body=JobsRequest,
        body_bytes_max=LIST_BYTES,
        response=JobsResponse,
        reasons=(
            "namespace_not_found",
            "outcome_unknown",
            "rate_limited",
            "recovering",
            "conflict",
        ),
    ),
    Route(
        method="DELETE",
        path=EXECUTOR,
        operation_id="executors.deregister",
        handler=deregistration.deregister,
        audience="executor",
        permission=Permission.REPORT,
        summary="Deregister after stopping every shard.",
        leader=LeaderForwarding.REQUIRED,
        parameters=(
            INCARNATION,
            Parameter(
                "exited",
                "Another process has proof that this one has exited. Repeat after a 202.",
                "boolean",
            ),
        ),
        response=CursorResponse,
        statuses=(204, 202),
        reasons=(
            "namespace_not_found",
            "executor_not_found",
            "incarnation_closed",
            "outcome_unknown",
            "conflict",
        ),
    ),
)


def _service(path: str, operation_id: str, handler: Handler, summary: str, **fields: Any) -> Route:
    """Build a GET route. By default it needs no credentials and returns plain text."""
    fields = {
        "audience": "service",
        "permission": Permission.OPEN,
        "content_type": "text/plain",
    } | fields
    return Route(
        method="GET",
        path=path,
        operation_id=operation_id,
        handler=handler,
        summary=summary,
        **fields,
    )


_VERBOSE: Final = Parameter("verbose", "List each check's result.", "boolean", may_be_empty=True)
_NOT_FOUND: Final = ("route_not_found",)
_probe = partial(_service, parameters=(_VERBOSE,), statuses=(200, 503))
_dashboard = partial(_service, audience="dashboard", statuses=(200, 304))

_SYSTEM: Final = (
    _probe("/livez", "service.livez", system.livez, "Check that the process responds."),
    _probe("/readyz", "service.readyz", system.readyz, "Check that the node can serve."),
    _probe("/leader", "service.leader", system.leader, "Check that the node is the leader."),
    _service(
        "/metrics",
        "service.metrics",
        system.metrics,
        "Get metrics as Prometheus or OpenMetrics text.",
        permission=Permission.SCRAPE,
    ),
    _service("/openapi.json", "service.openapi", system.openapi, "Get the OpenAPI document."),
    _service(
        "/problems/{reason}",
        "service.problem",
        system.problem,
        "Explain an error reason.",
        reasons=_NOT_FOUND,
    ),
    _dashboard(
        "/", "dashboard.page", dashboard.page, "Get the dashboard.", content_type="text/html"
    ),
    _dashboard(
        f"{dashboard.ASSETS}{{asset}}",
        "dashboard.asset",
        dashboard.asset,
        "Get a dashboard script, stylesheet or image.",
        content_type="*/*",
        reasons=_NOT_FOUND,
    ),
)

ROUTES: Final[tuple[Route, ...]] = (
    *_DATA_PLANE,
    *namespaces.routes,
    *admin_executors.routes,
    *drains.routes,
    *hosts.routes,
    *pools.routes,
    *shards.routes,
    *shard_actions.routes,
    *wakes.routes,
    *admin_jobs.routes,
    *balance.routes,
    *plans.routes,
    *charts.routes,
    *events.routes,
    *mass_failure.routes,
    *export.routes,
    *restore.routes,
    *cluster.routes,
    *epochs.routes,
    *_SYSTEM,
)
