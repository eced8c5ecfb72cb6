"""Collects what a heartbeat reports about the executor. `ShardReports` adds the shards' loads."""

import logging
from collections.abc import Callable
from heapq import nlargest
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from shard_coordinator._support.user_code.redaction import TEXT_CHARS_MAX, redacted
from shard_coordinator.executor.crashes.name_lock import NameLock
from shard_coordinator.executor.loads.container_memory import ContainerMemory
from shard_coordinator.executor.loads.process_monitor import ProcessMonitor
from shard_coordinator.executor.session.health_check import HealthCheck
from shard_coordinator.executor.session.profile import ExecutorProfile
from shard_coordinator.executor.shards.runner import ShardRunner
from shard_coordinator.ownership.activity import Activity
from shard_coordinator.ownership.request_counts import for_older_leader
from shard_coordinator.wire.ports import PortsReport
from shard_coordinator.wire.protocol import Heartbeat, ProcessSignals
from shard_coordinator.wire.traffic import Traffic, bounded

_log: Final = logging.getLogger("shard_coordinator.heartbeats")

_CHILD_ERRORS_MAX: Final = 32
_WORK_AGES_MAX: Final = 100  # nodes accept no more
_WORK_AGE_MIN_S: Final = 1.0  # keeps short requests out of heartbeats


class HeartbeatBody:
    """The sources of a heartbeat's fields, apart from those of the lease."""

    def __init__(
        self,
        profile: ExecutorProfile,
        runner: ShardRunner,
        monitor: ProcessMonitor,
        other_work: Activity | None,
        traffic: Callable[[], Traffic] | None,
    ) -> None:
        self.health_check: HealthCheck | None = None
        self.container: ContainerMemory | None = None
        self.wants_probe: Callable[[], bool] = bool  # asks the readiness check
        self.sends_diagnostics = False  # an older leader would reject them
        self.ports: Callable[[], PortsReport | None] = lambda: None  # from the port for calls
        self._profile: Final = profile
        self._runner: Final = runner
        self._monitor: Final = monitor
        self._other_work: Final = other_work
        self._traffic: Final = traffic or self._traffic_of_participants
        self._participants: Final = runner.participants

    def refusal(self) -> str:
        """Return why the executor takes no shards, or ""."""
        return next(filter(None, (one.refusal() for one in self._participants)), "")

    def with_profile(self, session: Heartbeat) -> Heartbeat:
        """Add the fields that every heartbeat needs to those of the lease."""
        profile = self._profile
        return replace(
            session,
            last_held=self._runner.reconciler.last_held(),
            host=profile.host,
            address=profile.address,
            call_address=profile.call_address,
            zone=profile.zone,
            capacity=self._capacity,
            version=profile.version,
            labels=dict(profile.labels),
            max_shards=profile.max_shards,
            max_memory=profile.max_memory,
        )

    def with_reports(
        self, heartbeat: Heartbeat, now: float, *, lock: NameLock | None, is_drained: bool
    ) -> Heartbeat:
        """Add the optional fields."""
        runner, waits, other = self._runner, self._runner.waits, self._other_work
        process = self._read_process(now)  # this also updates the capacity
        failing = runner.failures.report(now)
        lookups = runner.lookups
        requests = runner.requests.report(lookups.long_requests(now), lookups.stream_count())
        if requests is not None and not self.sends_diagnostics:
            requests = for_older_leader(requests)
        for participant in self._participants:
            heartbeat = participant.add_to(heartbeat)
        return replace(
            heartbeat,
            capacity=self._capacity,
            process=process,
            stopping=runner.stopping(is_leaving=heartbeat.status == "leaving"),
            connected=[
                shard.key for shard in runner.lookups.in_use() if shard.activity.is_connected
            ],
            runs_tasks=runner.runs_tasks,
            wants_probe=self.wants_probe(),
            traffic=self._read_traffic(),
            ports=self.ports() or UNSET,
            warning=self._warnings(),
            notice=self._notices(lock),
            child_errors=runner.child_errors(_CHILD_ERRORS_MAX),
            job_ages=self._work_ages(now),
            health=UNSET if self.health_check is None else self.health_check.report(now),
            jobs=heartbeat.jobs if runner.jobs is None else runner.jobs.report(),
            # An empty report says that tasks work here. Plain callbacks cannot tell that.
            failing=failing if runner.failures.is_in_use else UNSET,
            requests=requests or UNSET,
            busy=waits.busy(runner.lookups.in_use(), now),
            waiting=waits.waiting(now),
            interrupted=waits.interrupted,
            other_work=waits.other_work(other, now, is_drained=is_drained) if other else UNSET,
        )

    @property
    def _capacity(self) -> float:
        return (self._monitor.recorded or self._monitor.job_slots or self._profile).capacity

    def _read_process(self, now: float) -> ProcessSignals:
        process = self._monitor.read(now)
        if self.container is not None:
            process = replace(process, memory=self.container.report(now, self._runner.live_count))
        pause_s = self._runner.pauses.typical_s()
        if pause_s is None:
            return process
        return replace(process, move_pause_s=pause_s + self._monitor.move_cost_s)

    def _work_ages(self, now: float) -> dict[str, float]:
        ages = self._runner.lookups.work_ages(now)
        oldest = nlargest(_WORK_AGES_MAX, ages, key=ages.__getitem__)
        return {key: round(ages[key], 1) for key in oldest if ages[key] >= _WORK_AGE_MIN_S}

    def _warnings(self) -> str:
        of_memory = "" if self._runner.memory is None else self._runner.memory.warning
        return join_texts([*(one.warning() for one in self._participants), of_memory])

    def _notices(self, lock: NameLock | None) -> str:
        of_lock = "" if lock is None else lock.notice()
        of_participants = (one.notice() for one in self._participants)
        return join_texts([self.refusal(), *of_participants, *self._runner.notices(), of_lock])

    def _traffic_of_participants(self) -> Traffic | None:
        return next(filter(None, (one.traffic() for one in self._participants)), None)

    def _read_traffic(self) -> Traffic | UnsetType:
        try:
            if (traffic := self._with_all_unsaved(self._traffic())) is None:
                return UNSET
            return bounded(replace(traffic, store_error=redacted(traffic.store_error)))
        except Exception:  # noqa: BLE001 - user code must not cost the lease
            _log.exception("callback_failed callback=traffic")
            return UNSET

    def _with_all_unsaved(self, traffic: Traffic | None) -> Traffic | None:
        """While `health` fails, add the tenants' own stores, or a move could lose their changes."""
        if self.health_check is None or not self.health_check.is_failing:
            return traffic
        own = traffic or Traffic()
        unsaved_s = max((one.unsaved_s() for one in self._participants), default=0.0)
        return replace(own, unsaved_s=unsaved_s) if unsaved_s > own.unsaved_s else traffic


def join_texts(texts: list[str]) -> str:
    """Redact and join texts for one field. The longest are shortened, so that each is seen."""
    parts = [redacted(text) for text in texts if text]
    room = TEXT_CHARS_MAX - len("; ") * (len(parts) - 1)
    for done, index in enumerate(sorted(range(len(parts)), key=lambda at: len(parts[at]))):
        share = room // (len(parts) - done)
        if len(parts[index]) > share:
            parts[index] = parts[index][: share - len("...")] + "..."
        room -= len(parts[index])
    return "; ".join(parts)
