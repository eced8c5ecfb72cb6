"""Collects an executor's facts on its event loop, for liveness and readiness from any thread.

It does nothing between probes. If the loop is too busy to respond, a probe gets the last facts.
The program's own health check is in `session/health_check.py`.
"""

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable, Collection, Mapping
from typing import Final

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.green_threads import running_loop
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.health.readiness import Facts, Readiness
from shard_coordinator.executor.health.report import Health, format_metrics
from shard_coordinator.executor.jobs.scheduler import Scheduler
from shard_coordinator.executor.lifecycle import Lifecycle, Phase
from shard_coordinator.executor.session.cut_off import CutOff
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.wire.protocol import Failures

# Longer than a blocking call waits for an unreachable database. The shards have moved long before.
STUCK_S: Final = 300.0
_RESPONSE_S: Final = 0.5  # half of Kubernetes' default timeout for a probe
_RECOVERED_S: Final = 10.0  # by how much a run must outlast the failed one, as for the leader
_BLOCKS: Final = "in_use()"  # a task's blocks count as one job with this name
_NOT_JOINED: Final = "the executor has not joined; see its log"
_CUT_OFF_REASONS: Final = {
    CutOff.UNREACHABLE: "the executor cannot reach its peers",
    CutOff.NO_STORE: "the executor cannot reach its store",
    CutOff.UNHEALTHY: "the `health` function has failed; see the executor's log",
    CutOff.NEVER_HEALTHY: "the coordinator has not seen the `health` function pass yet",
}


class HealthMonitor:
    """Reports the liveness, readiness and metrics of one executor."""

    def __init__(
        self,
        profile: ExecutorProfile,
        components: Components,
        lifecycle: Lifecycle,
        scheduler: Scheduler,
        *,
        list_problem: Callable[[], str],
        clock: Callable[[], float],
    ) -> None:
        self._lifecycle: Final = lifecycle
        self._is_detached = False  # after the exit, a failed join or a fork
        self._profile, self._scheduler, self._list_problem = profile, scheduler, list_problem
        self._runner, self._heartbeats = components.runner, components.heartbeats
        self._clock: Final = clock
        self._readiness: Final = Readiness()
        self._heartbeats.body.wants_probe = lambda: self._readiness.wants_probe
        self._loop: asyncio.AbstractEventLoop | None = None
        self._reason = _NOT_JOINED
        self._values: dict[str, float] = {}
        self._requested_at = math.inf  # of the update that the loop has not begun yet
        self._updated: Final = threading.Condition()
        register_after_fork(self, HealthMonitor.detach)

    def attach(self) -> None:
        """Read the facts on the running event loop from now on."""
        self._loop, self._is_detached = asyncio.get_running_loop(), False

    def detach(self) -> None:
        """Stop using the event loop."""
        self._loop, self._values, self._is_detached = None, {}, True

    def check(self) -> Health:
        """Return the current health."""
        blocked_s = self._refresh()
        is_stuck = blocked_s >= STUCK_S
        reason = "the event loop is blocked" if is_stuck else self._obstacle() or self._reason
        values = self._values | {
            "ready": not reason,
            "has_lease": self._has_lease(),
            "loop_blocked_seconds": blocked_s,
        }
        return Health(
            is_live=not is_stuck and self._lifecycle.failure is None,
            is_ready=not reason,
            reason=reason,
            metrics=format_metrics(
                self._profile.namespace, self._profile.name, values, self._scheduler.run_counts()
            ),
        )

    def _refresh(self) -> float:
        """Have the event loop update the facts. Return for how long it has not responded."""
        if (loop := self._loop) is None:
            return 0.0
        if loop is running_loop():
            self._update()
            return 0.0
        with self._updated:
            if self._requested_at == math.inf:
                self._requested_at = self._clock()
                with contextlib.suppress(RuntimeError):  # the loop has closed
                    loop.call_soon_threadsafe(self._respond)
            self._updated.wait(_RESPONSE_S)
            return max(0.0, self._clock() - self._requested_at)

    def _respond(self) -> None:
        with self._updated:
            self._requested_at = math.inf
            self._update()
            self._updated.notify_all()

    def _has_lease(self) -> bool:
        has_joined = self._loop is not None and self._heartbeats.joined.is_set()
        return has_joined and self._runner.state is not LeaseState.LOST

    def _obstacle(self) -> str:
        """Return why the executor cannot run shards. This does not need the event loop."""
        if self._lifecycle.failure is not None:
            return "the executor has ended with an error"
        if self._is_detached or self._lifecycle.phase in (Phase.LEAVING, Phase.LEFT):
            return "the executor is leaving"
        if not self._heartbeats.joined.is_set():
            return _NOT_JOINED
        if not self._has_lease():
            return "the lease has expired"
        if (check := self._heartbeats.body.health_check) is not None and not check.has_passed:
            return "the `health` function has not passed yet; see the executor's log"
        cause = self._heartbeats.cut_off
        return self._heartbeats.body.refusal() if cause is None else _CUT_OFF_REASONS[cause]

    def _update(self) -> None:
        if not self._heartbeats.has_response:
            return
        runner, now = self._runner, self._clock()
        started, failures = runner.lookups.started(), runner.failures.report(now)
        failing = {
            one.key for one in started if one.key in failures and _is_failing(failures[one.key])
        }
        self._reason = self._readiness.check(self._facts(started, failures, failing), now)
        self._values = {
            "shards": len(started),
            "shards_failing": len(failing),
            "oldest_work_seconds": max(runner.lookups.work_ages(now).values(), default=0.0),
            "job_late_seconds": self._scheduler.late_s() if self._scheduler.jobs else 0.0,
        }

    def _facts(
        self, started: Collection[Shard], failures: Mapping[str, Failures], failing: set[str]
    ) -> Facts:
        jobs, response = self._scheduler.failures, self._heartbeats.response
        # A job that was already failing at the previous owner says nothing about this executor.
        began_here = {key for key in failing if not failures[key].is_scheduled}
        began_here |= failing & jobs.regressed_keys()
        failed_jobs, succeeded_jobs, next_runs_s = jobs.results()
        if not self._scheduler.jobs and any(one.needs_job for one in failures.values()):
            failed_jobs.add(_BLOCKS)
        if any(shard.activity.blocks.done_at > -math.inf for shard in started):
            succeeded_jobs.add(_BLOCKS)
        return Facts(
            obstacle=self._obstacle(),
            list_problem=self._list_problem(),
            assigned=len(self._runner.lookups.granted()),
            started=len(started),
            failing=len(began_here),
            failed_jobs=frozenset(failed_jobs),
            succeeded_jobs=frozenset(succeeded_jobs),
            next_runs_s=tuple(next_runs_s.items()),
            term=response.term,
            regressions=response.regressions,
            backoff=response.backoff,
            is_outage=response.is_outage,
            follows_crash=self._heartbeats.follows_crash,
        )


def _is_failing(failures: Failures) -> bool:
    has_recovered = failures.did_work or failures.running_s >= failures.ran_s + _RECOVERED_S
    return failures.needs_job or (failures.count > 1 and not has_recovered)
