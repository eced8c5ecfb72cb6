"""Builds the response to an acknowledged heartbeat."""

from itertools import starmap
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from coordinator.api.dispatch.context import AppContext
from coordinator.api.schemas.data_plane import ClaimRecord, HeartbeatResponse
from coordinator.core.failures.decisions.readiness import backoff_cause, count_regressions
from coordinator.core.model.formats import CLEAN_STOPS_FORMAT, KEPT_WAKES_FORMAT, WAKES_FORMAT
from coordinator.core.model.types import CallKeys, ExecutorStatus, NamespaceKind
from coordinator.core.model.wakes import ASLEEP_MAX
from coordinator.core.moves.decisions.idle_places import needs_room
from coordinator.core.ownership.decisions.key_lists import listed_elsewhere
from coordinator.core.queries.state_files import FILE_MARK_LABEL, PeerMark, deciding_file_mark
from coordinator.core.tracking.heartbeat import Heartbeat
from coordinator.core.tracking.in_flight import wants_start_reports
from coordinator.leader.heartbeats import HeartbeatResult
from shard_coordinator.wire.call_tickets import digest_of, ticket_for

_FEATURES: Final = HeartbeatResponse(
    lease_ttl_s=0.0,
    heartbeat_interval_s=0.0,
    status="active",
    cursor="",
    term=0,
    accepts_memory=True,
    accepts_unused=True,
    accepts_requests=True,
    accepts_diagnostics=True,
)
"""The heartbeat fields that this release accepts. Each response replaces the other values."""


def accepts_clean_stops(app: AppContext) -> bool:
    """Whether every node can store confirmed stops. An older leader would reject the request."""
    return app.store.consensus.format_for_all >= CLEAN_STOPS_FORMAT


def accepts_ends(app: AppContext) -> bool:
    """Whether every node can store unconfirmed ends and wakes."""
    return app.store.consensus.format_for_all >= WAKES_FORMAT


def keeps_wakes(app: AppContext) -> bool:
    """Whether every node keeps a wake until an owner has answered it."""
    return app.store.consensus.format_for_all >= KEPT_WAKES_FORMAT


def heartbeat_response(
    app: AppContext, heartbeat: Heartbeat, result: HeartbeatResult
) -> HeartbeatResponse:
    """Build the response. Call it before the next `await`, which may change the result's state."""
    state, soft = result.state, result.soft
    name, policy = heartbeat.executor, state.info.policy
    has_file = FILE_MARK_LABEL in heartbeat.body.labels
    digest = heartbeat.body.key_list.digest if heartbeat.body.key_list else ""
    peer = deciding_file_mark(state, name, soft.key_lists, digest) if has_file else PeerMark()
    check_ports = soft.ports.to_check(name) if soft.ports.doubts else None
    response = replace(
        _FEATURES,
        lease_ttl_s=policy.lease_ttl_s,
        heartbeat_interval_s=policy.heartbeat_interval_s,
        status=state.status_of(state.executors[name]),
        cursor=f"{app.cluster_id}:{state.revision}",
        term=result.term,
        accepts_clean_stops=accepts_clean_stops(app),
        accepts_ends=accepts_ends(app),
        keeps_wakes=keeps_wakes(app),
        now_ms=app.clock.wall_ms(),
        is_fixed=state.info.kind is NamespaceKind.FIXED or UNSET,
        wakes_are_full=state.wakes.asleep_count >= ASLEEP_MAX or UNSET,
        on_lease_loss=policy.on_lease_loss,
        not_renewed=result.not_renewed,
        wants_cpu_loads=soft.reports.wants_cpu_loads(name) or UNSET,
        report_starts=wants_start_reports(state, soft, heartbeat) or UNSET,
        idle_shard_ttl_s=policy.idle_shard_ttl_s or UNSET,
        report_interval_s=soft.reports.interval_s(state, name),
        release_timeout_s=policy.handoff.release_timeout_s,
        file_mark=peer.mark or UNSET,
        file_mark_is_tentative=peer.is_tentative or UNSET,
        ticket_digests=_ticket_digests(state.info.call_keys, heartbeat.profile.call_address),
        check_ports=UNSET if check_ports is None else check_ports,
        regressions=count_regressions(state, soft, name) or UNSET,
    )
    if heartbeat.body.joining:
        response.follows_crash = soft.crashes.has_crashed_early(state, name) or UNSET
    is_leaving = heartbeat.profile.status is ExecutorStatus.LEAVING
    if is_leaving and not any(map(state.accepts, state.executors.values())):
        response.can_hand_off = False
    if heartbeat.body.key_list is not None:
        response.listed_elsewhere = listed_elsewhere(state, soft, heartbeat) or UNSET
    has_ceiling = policy.max_shards_per_executor or heartbeat.profile.max_shards
    if has_ceiling and state.info.kind is NamespaceKind.OPEN:
        response.wants_idle_offers = True
    if needs_room(state, soft, name, heartbeat.received_at):
        response.needs_room = True
    if soft.jobs.runs.has_offers(state, name, heartbeat.received_at):
        response.has_job_runs = True
    if give_up := soft.tasks.to_give_up(name):
        response.give_up = [*starmap(ClaimRecord, give_up)]
    if retries := soft.tasks.retry_orders.pop(name, None):
        response.retry = [*starmap(ClaimRecord, retries.items())]
    if any(soft.exclusions.rows.values()):
        if (cut_off := soft.cut_off.get(name)) is not None:
            response.is_cut_off, response.cut_off_cause = True, cut_off.cause.name.lower()
        response.backoff = backoff_cause(soft, name) or UNSET
    if soft.verdicts.outages:
        response.is_outage = True
    return response


def _ticket_digests(keys: CallKeys | None, call_address: str) -> list[str] | UnsetType:
    if keys is None or not call_address:
        return UNSET
    return [digest_of(ticket_for(key, call_address)) for key in keys.keys]
