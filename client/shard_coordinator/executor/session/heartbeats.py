"""The background task that renews the lease, and rejoins after an expiry.

`heartbeat_body` collects what a heartbeat reports.
"""

import asyncio
import logging
import math
import os
import random
import shlex
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec import UNSET, UnsetType

from shard_coordinator import errors
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.executor.crashes.name_lock import NameLock
from shard_coordinator.executor.loads.process_monitor import ProcessMonitor
from shard_coordinator.executor.loads.report_schedule import Report
from shard_coordinator.executor.loads.shard_reports import ShardReports
from shard_coordinator.executor.session.cut_off import CutOff, cut_off_cause
from shard_coordinator.executor.session.health_check import HealthCheck
from shard_coordinator.executor.session.heartbeat_body import HeartbeatBody
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.executor.shards.stop_queue import RELEASE_TIMEOUT_S
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import Connection, decoded_answer
from shard_coordinator.network.endpoints import LOCAL
from shard_coordinator.network.retry import full_jitter_s, spread_s
from shard_coordinator.ownership.activity import Activity
from shard_coordinator.wire.protocol import Cursor, Heartbeat, HeartbeatAnswer
from shard_coordinator.wire.traffic import Traffic

_log: Final = logging.getLogger("shard_coordinator.heartbeats")

# The API's defaults, used until the first response.
NO_RESPONSE: Final = HeartbeatAnswer(lease_ttl_s=10.0, heartbeat_interval_s=2.0, cursor="")
_REJECTION_LOG_S: Final = 60.0
_UNDO_BY_STATUS: Final = {"cordoned": "uncordon", "draining": "undrain", "drained": "undrain"}
# The longest lease accepted, far above any valid policy. A corrupt response must not grant an
# endless lease.
_LEASE_TTL_MAX_S: Final = 86_400.0
# An attempt may take a quarter of the lease, which leaves time for three more.
_TIMEOUT_RATIO: Final = 0.25
_TIMEOUT_MIN_S: Final = 0.25
_TIMEOUT_MAX_S: Final = 2.5
# A retry waits at most this part of the remaining lease. An election on slow disks takes most of a
# lease, as does a proxy's detection of a frozen node, and a full backoff would miss its end.
_RETRY_RATIO: Final = 0.125
_TOO_LARGE: Final = 413
_CLUSTER_FULL: Final = "cluster_full"
# The longest backoff after that refusal. It allows several attempts within the join timeout.
_FULL_RETRY_MAX_S: Final = 15.0
START_NODES: Final = (
    "check `endpoints` or SHARDCTL_ENDPOINTS (with https:// for TLS), and that the nodes are"
    " running (`shard-coordinator dev` starts one for development, and `local://` needs none)"
)


class _Attempt(NamedTuple):
    """A heartbeat, and what was true when it was sent."""

    heartbeat: Heartbeat
    report: Report | None  # its list of shards, if one was due
    sent_at: float
    was_leaving: bool
    seen: Cursor | None  # of the newest assignments


class _Response(NamedTuple):
    renewal: HeartbeatAnswer
    status: int


class HeartbeatSender:
    """Sends an executor's heartbeats, independently of its shard callbacks."""

    def __init__(
        self,
        profile: ExecutorProfile,
        connection: Connection,
        runner: ShardRunner,
        *,
        clock: Callable[[], float],
        rng: random.Random,
        mint: Callable[[], str],
        lock: NameLock | None,
        monitor: ProcessMonitor,
        reports: ShardReports,
        other_work: Activity | None,
        traffic: Callable[[], Traffic] | None,
        on_rejoin: Callable[[], object],
    ) -> None:
        self.incarnation = mint()
        self.status = "active"  # as reported by the coordinator
        self.follows_crash = False  # likewise, when this process first joined
        self.joined: Final = asyncio.Event()  # set by the first acknowledged heartbeat
        self.leave_acknowledged: Final = asyncio.Event()
        self.cut_off: CutOff | None = None  # also in the time from the repair to its return
        self.interval_s = NO_RESPONSE.heartbeat_interval_s
        self.response = NO_RESPONSE  # the last one
        self.last_error: errors.ShardCoordinatorError | None = None
        self._rejection_log: Final = LogThrottle(_REJECTION_LOG_S)
        self._profile: Final = profile
        self._connection: Final = connection
        self._runner: Final = runner
        self._clock: Final = clock
        self._rng: Final = rng
        self._new_id: Final = mint
        self.lock = lock
        self.monitor: Final = monitor
        self.body: Final = HeartbeatBody(profile, runner, monitor, other_work, traffic)
        self._reports: Final = reports
        self._on_rejoin: Final = on_rejoin
        self._lease_ttl_s = NO_RESPONSE.lease_ttl_s
        self._sequence = 0
        self._is_joining = True
        self._is_leaving = False
        self._back_within_s: float | UnsetType = UNSET
        self.continues_on_loss = False  # the namespace's `on_lease_loss` policy
        self._cluster_id = ""  # the cluster that granted the lease
        self._silent_since: float | None = None  # since when heartbeats have found no quorum
        self._denied_since: float | None = None  # a proxy's first 401 or 403 since a node responded
        self._wakeup: Final = asyncio.Event()

    def leave(self, back_within_s: float | None = None) -> None:
        """Report the status `leaving` from now on, starting immediately."""
        self._is_leaving = True
        self._back_within_s = UNSET if back_within_s is None else back_within_s
        self._wakeup.set()

    def follow_health(self, check: HealthCheck, requests_s: float = math.inf) -> None:
        """Report the check's results. While it fails, a move gives requests only `requests_s`."""

        def follow() -> None:
            self._runner.waits.set_unhealthy(check.failing_since, requests_s)
            self.send_now()

        self.body.health_check, check.on_change = check, follow
        follow()

    def send_now(self) -> None:
        """Send the next heartbeat now."""
        self._wakeup.set()

    @property
    def has_response(self) -> bool:
        """Whether `response` came from a leader. Until then it holds defaults."""
        return self.response is not NO_RESPONSE

    @property
    def has_unreported_interruptions(self) -> bool:
        """Whether the next heartbeat would report interrupted work."""
        return self._runner.waits.interrupted > 0

    def may_continue(self) -> bool:
        """Whether shards may keep running after the lease expires.

        Requires `on_lease_loss = "continue"` and no sign of a quorum for a full attempt. Responses
        from a proxy or a leaderless node are no such sign.
        """
        since = self._silent_since
        if not self.continues_on_loss or since is None:
            return False
        return self._clock() - since >= self._lease_ttl_s * _TIMEOUT_RATIO

    async def run(self) -> None:
        """Send heartbeats until cancelled. Raises if the executor cannot join or rejoin."""
        failures, pid = 0, os.getpid()
        while True:
            if os.getpid() != pid:  # it would keep shards that it may not run
                raise RuntimeError("an executor cannot continue in a forked child; enter it there")
            began_at = self._clock()
            self._wakeup.clear()
            try:
                await self._send()
            except errors.IncarnationClosed as closed:
                self._handle_closed(closed)
                failures += 1
                wait_s = self._retry_s(closed, failures)
            except errors.ShardCoordinatorError as error:
                if self._is_local_node_starting(error):
                    self.last_error = error  # the join reports it if the node never starts
                    continue
                self._handle_failure(error, failures, began_at)
                failures += 1
                wait_s = self._retry_s(error, failures)
            else:
                failures = 0
                self._connection.keep_spares(self.interval_s)
                # Jitter spreads out executors that started together.
                pause_s = self.interval_s * self._rng.uniform(0.9, 1.0)
                wait_s = max(0.0, began_at + pause_s - self._clock())
            await self._wait(wait_s)

    def _is_local_node_starting(self, error: errors.ShardCoordinatorError) -> bool:
        """On a busy machine, that takes longer than one attempt."""
        is_join_timeout = isinstance(error, errors.TimedOut) and not self.joined.is_set()
        return is_join_timeout and LOCAL in self._connection.endpoints

    async def _wait(self, wait_s: float) -> None:
        due_at = self._clock() + wait_s
        try:
            async with asyncio.timeout(wait_s):
                await self._wakeup.wait()
        except TimeoutError:
            self.monitor.observe_lag(self._clock() - due_at)

    async def _send(self) -> None:
        """Send a heartbeat. A rejected report must not cost the lease, so retry without any."""
        try:
            attempt, response = await self._exchange(has_reports=True)
        except errors.ShardCoordinatorError as error:
            if not _is_body_rejected(error):
                raise
            # The loads stay unacknowledged, so the retry includes them.
            await self._accept(*await self._exchange(has_reports=False))
            if self._rejection_log.allows(self._clock()):
                _log.warning("reports_rejected executor=%s error=%s", self._profile.name, error)
        else:
            await self._accept(attempt, response)

    async def _exchange(self, *, has_reports: bool) -> tuple[_Attempt, _Response]:
        """Get a renewal. A cluster that lost state grants one only for a list of the shards."""
        while True:
            attempt = self._begin_attempt(has_reports=has_reports)
            call = calls.heartbeat(self._profile.namespace, self._profile.name, attempt.heartbeat)
            try:
                response = await self._connection.once(call, timeout_s=self._timeout_s)
                return attempt, _Response(decoded_answer(call, response), response.status)
            except errors.IncarnationClosed, errors.Recovering:
                if attempt.report is not None:  # true at the latest in the second round
                    raise

    @property
    def _timeout_s(self) -> float:
        return attempt_timeout_s(self._lease_ttl_s, self.interval_s)

    def _begin_attempt(self, *, has_reports: bool) -> _Attempt:
        self._sequence += 1
        # Count from before sending, so that the lease ends here before it ends on the coordinator.
        sent_at = self._clock()
        heartbeat = self.body.with_profile(self._build_heartbeat())
        if has_reports:
            is_drained = self.status in {"draining", "drained"}
            heartbeat = self.body.with_reports(
                heartbeat, sent_at, lock=self.lock, is_drained=is_drained
            )
        heartbeat, report = self._reports.complete(
            heartbeat, sent_at, self.interval_s, with_starting=has_reports
        )
        self._reports.schedule.set_interval(0.0)  # after a failure, the next heartbeat has a report
        seen = self._runner.reconciler.cursor
        return _Attempt(heartbeat, report, sent_at, self._is_leaving, seen)

    async def _accept(self, attempt: _Attempt, response: _Response) -> None:
        """Check a renewal, extend the lease, and mark what the heartbeat reported as delivered."""
        heartbeat, report, sent_at, was_leaving, seen = attempt
        renewal = response.renewal
        cursor = _checked_cursor(renewal, response.status, seen)
        self._cluster_id = cursor.cluster_id
        self.cut_off = cut_off_cause(renewal)
        self._apply_settings(renewal)
        self._is_joining = False
        self._silent_since = None
        if self.lock is not None:
            self.lock.write(self.incarnation)
        if report is not None:
            self._reports.acknowledge(report)
        elif not renewal.report_interval_s:
            self.send_now()  # the leader is new, or expects other shards
        self.monitor.acknowledge()
        self._runner.waits.interrupted -= heartbeat.interrupted
        self._runner.renew(
            sent_at, renewal.lease_ttl_s, self.interval_s, cursor, renewal.not_renewed
        )
        self._runner.give_up(renewal.give_up)
        self._runner.retry(renewal.retry)
        for participant in self._runner.participants:
            participant.follow(heartbeat, renewal)
        self.joined.set()
        if was_leaving:
            self.leave_acknowledged.set()

    def _apply_settings(self, renewal: HeartbeatAnswer) -> None:
        if not self.has_response:
            self.follows_crash = renewal.follows_crash
        self.response = renewal
        self.body.sends_diagnostics = renewal.accepts_diagnostics
        self._lease_ttl_s = renewal.lease_ttl_s
        self.interval_s = max(0.01, renewal.heartbeat_interval_s)
        has_changed = renewal.status != self.status and not self._wants_no_shards
        if has_changed and renewal.status in _UNDO_BY_STATUS and not renewal.is_cut_off:
            # A drain or cordon outlasts a restart, so the process may be idle unexpectedly.
            _log.warning(
                "executor_takes_no_shards namespace=%s executor=%s status=%s hint=%s",
                self._profile.namespace,
                self._profile.name,
                renewal.status,
                _undo_hint(self._profile, renewal.status),
            )
        self.status = renewal.status
        if (recorded := self.monitor.recorded) is not None:
            recorded.is_cpu_only = renewal.wants_cpu_loads
        if (slots := self.monitor.job_slots) is not None and slots.follow(renewal, self._clock()):
            self.send_now()
        self.continues_on_loss = renewal.on_lease_loss == "continue"
        self._runner.stops.release_timeout_s = renewal.release_timeout_s or RELEASE_TIMEOUT_S
        self._runner.set_idle_ttl(renewal.idle_shard_ttl_s)
        self._runner.ends.wakes.follow_leader(renewal)
        self._reports.schedule.set_interval(renewal.report_interval_s)
        if self._runner.jobs is not None:
            self._runner.jobs.follow_leader(renewal)

    @property
    def _wants_no_shards(self) -> bool:
        """Whether to report the status `leaving`, to which the leader responds as to a drain."""
        return self._is_leaving or bool(self.body.refusal())

    def _build_heartbeat(self) -> Heartbeat:
        return Heartbeat(
            incarnation=self.incarnation,
            sequence=self._sequence,
            status="leaving" if self._wants_no_shards else "active",
            back_within_s=self._back_within_s,
            joining=self._is_joining,
            predecessor_dead=self._dead_predecessor(),
            lease_ttl_s=UNSET if self._is_joining else self._lease_ttl_s,
        )

    def _dead_predecessor(self) -> str:
        """Return the incarnation that the name lock proves dead, or "".

        Checked on every joining heartbeat, because the previous process may still be exiting.
        """
        if self.lock is None or not self._is_joining:
            return ""
        self.lock.try_take()
        return self.lock.predecessor

    def _handle_closed(self, closed: errors.IncarnationClosed) -> None:
        _log.warning(
            "incarnation_closed namespace=%s executor=%s incarnation=%s cause=%s",
            self._profile.namespace,
            self._profile.name,
            self.incarnation,
            closed.cause,
        )
        self._runner.close_incarnation(keeps_expiry=closed.cause != "expired")
        if closed.cause != "expired" or self._is_leaving:
            raise closed
        self.incarnation = self._new_id()
        self._sequence = 0
        self._is_joining = True
        self._runner.open_incarnation()
        self._on_rejoin()

    def _handle_failure(
        self, error: errors.ShardCoordinatorError, failures: int, sent_at: float
    ) -> None:
        self.last_error = error
        if not self.joined.is_set():
            self._check_denial(error, sent_at)
        since = sent_at if self._silent_since is None else self._silent_since
        is_silent = not _is_refused_by_node(error)
        self._silent_since = max(since, self._connection.quorum_at) if is_silent else None
        if _is_final(error) and not self.joined.is_set():
            raise _with_advice(error, self._profile) from None
        if self._ends_lease(error):
            self._runner.end_lease()
        self._log_failure(error, failures)

    def _ends_lease(self, error: errors.ShardCoordinatorError) -> bool:
        if isinstance(error, errors.NotFound) and self._is_other_cluster():
            return False
        return _is_final(error) and _is_refused_by_node(error)

    def _log_failure(self, error: errors.ShardCoordinatorError, failures: int) -> None:
        if error.reason == _CLUSTER_FULL:
            _log.warning(
                "join_refused namespace=%s executor=%s attempt=%d error=%s",
                self._profile.namespace,
                self._profile.name,
                failures + 1,
                error,
            )
            return
        level = logging.WARNING if failures == 0 else logging.DEBUG
        may_be_misconfigured = isinstance(error, errors.Unreachable) and not self.joined.is_set()
        _log.log(
            level,
            "heartbeat_failed namespace=%s executor=%s error=%s",
            self._profile.namespace,
            self._profile.name,
            f"{error}; {proxies.hint_for(error) or START_NODES}" if may_be_misconfigured else error,
        )

    def _check_denial(self, error: errors.ShardCoordinatorError, now: float) -> None:
        """Raise a proxy's 401 or 403 once it has lasted, because a join may have no timeout."""
        if not proxies.is_denial(error):
            if error.reason:
                self._denied_since = None
        elif self._denied_since is None:
            self._denied_since = now
        elif now - self._denied_since >= proxies.DENIAL_LASTS_S:
            raise error

    def _is_other_cluster(self) -> bool:
        """Whether the responding cluster differs from the one that granted the lease.

        A cluster rebuilt after total loss may not have the namespace yet. Its 404 does not mean
        that the shards were reassigned.
        """
        return self._connection.cluster_id not in {"", self._cluster_id}

    def _retry_s(self, error: errors.ShardCoordinatorError, failures: int) -> float:
        has_joined = self.joined.is_set()
        wait_s = retry_delay_s(error, failures, self.interval_s, self._rng, has_joined=has_joined)
        lease, now = self._runner.lease, self._clock()
        is_failover = isinstance(error, errors.NoLeader | errors.Unreachable | errors.TimedOut)
        if (is_failover or proxies.was_not_forwarded(error)) and lease.is_renewal_due(now):
            return min(wait_s, _RETRY_RATIO * max(lease.act_until - now, self.interval_s))
        return wait_s


def attempt_timeout_s(lease_ttl_s: float, interval_s: float) -> float:
    """Return the timeout of one heartbeat.

    A long interval allows a longer one. Giving up on a busy leader wastes its work and reconnects.
    """
    longest_s = max(_TIMEOUT_MAX_S, interval_s / 2)
    return min(max(lease_ttl_s * _TIMEOUT_RATIO, _TIMEOUT_MIN_S), longest_s)


def retry_delay_s(
    error: errors.ShardCoordinatorError,
    failures: int,
    interval_s: float,
    rng: random.Random,
    *,
    has_joined: bool,
) -> float:
    """Return the retry delay: at most one heartbeat interval while a lease may be running.

    A first join that times out backs off like a refused one. Otherwise the retries of a large fleet
    that starts at once would keep the leader overloaded, and running executors would lose leases.
    """
    if error.reason == _CLUSTER_FULL or (isinstance(error, errors.TimedOut) and not has_joined):
        backoff_s = full_jitter_s(failures, rng, base_s=2.0, cap_s=_FULL_RETRY_MAX_S)
        return max(backoff_s, spread_s(error.retry_after_s or 0.0, rng))
    wait_s = full_jitter_s(failures, rng, base_s=interval_s / 8, cap_s=interval_s)
    requested_s = min(error.retry_after_s or 0.0, interval_s / 2)
    return max(wait_s, rng.uniform(requested_s / 2, requested_s))


def _is_body_rejected(error: errors.ShardCoordinatorError) -> bool:
    """A proxy may have a lower limit for bodies than the nodes."""
    is_too_large = isinstance(error, errors.Unreachable) and error.status == _TOO_LARGE
    return is_too_large or isinstance(error, errors.Invalid)


def _is_refused_by_node(error: errors.ShardCoordinatorError) -> bool:
    """A proxy's error page has no reason."""
    return isinstance(error, errors.Refused) and bool(error.reason)


def _is_final(error: errors.ShardCoordinatorError) -> bool:
    """Whether a retry cannot help, as with a wrong name, token or namespace."""
    if not isinstance(error, errors.Refused) or error.reason == "stale_sequence":
        return False
    return not proxies.is_transient(error)


def _with_advice(
    refusal: errors.ShardCoordinatorError, profile: ExecutorProfile
) -> errors.ShardCoordinatorError:
    """Return the refusal of a first heartbeat, with what to do about it."""
    if refusal.reason == "namespace_not_found":
        command = f"shardctl namespace create {profile.namespace}"
        advice = f"check the name, or create it with `{command}`"
    elif isinstance(refusal, errors.Unauthenticated | errors.Forbidden):
        advice = (
            "set SHARDCTL_TOKEN_FILE or SHARDCTL_TOKEN to a token for this executor,"
            " or pass `token_file` if you pass `endpoints`"
        )
    else:
        return refusal
    return type(refusal)(
        f"{refusal.detail}; {advice}",
        reason=refusal.reason,
        status=refusal.status,
        request_id=refusal.request_id,
        errors=refusal.errors,
    )


def _checked_cursor(renewal: HeartbeatAnswer, status: int, seen: Cursor | None) -> Cursor:
    """Return the renewal's cursor, or raise if the executor must not accept the lease."""
    try:
        cursor = Cursor.parse(renewal.cursor)
    except ValueError as error:
        raise errors.BadAnswer(str(error), status=status) from error
    if seen and seen.cluster_id == cursor.cluster_id and cursor.revision < seen.revision:
        # The lease would cover assignments that this leader does not know.
        raise errors.Recovering("the leader's state is older than this executor's assignments")
    if not 0.0 < renewal.lease_ttl_s <= _LEASE_TTL_MAX_S:
        raise errors.BadAnswer(
            f"invalid lease duration in the heartbeat response: {renewal.lease_ttl_s} s",
            status=status,
        )
    return cursor


def _undo_hint(profile: ExecutorProfile, status: str) -> str:
    """Name each possible target, because a response does not say which one the operator chose."""
    command = f"shardctl executor {_UNDO_BY_STATUS[status]} {profile.name} -n {profile.namespace}"
    hint = f"this lasts until `{command}`"
    for kind, group in (("host", profile.host), ("zone", profile.zone)):
        if group:
            hint += f"; if its {kind} is {status}, replace the name with"
            hint += f" `--{kind} {shlex.quote(group)}`"
    return hint
