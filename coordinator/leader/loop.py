"""Runs the controller while this node is the leader, and commits the commands that it chooses.

Each term gets a new controller, and with it new soft state.
"""

import asyncio
import contextlib
import itertools
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextvars import Context

from coordinator.config.policy import given_limits
from coordinator.config.settings import NamespaceSettings
from coordinator.consensus import (
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from coordinator.core.commands import (
    Applied,
    Bootstrap,
    Command,
    FinishOverdue,
    ForgetCleanStops,
    Outcome,
    RaiseMassFailure,
    Reason,
    RecordLoads,
    RecoverCluster,
    Refused,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.model.types import EPOCH_SHIFT_BITS
from coordinator.core.ownership.decisions.ignored_assignments import plan_ignored_assignments
from coordinator.core.ownership.trackers.cluster_restart import RestartGuard
from coordinator.core.ownership.trackers.timers_across_elections import ClusterTimers
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.admission.executor_limit import Admission
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.configured_namespaces import ConfiguredNamespaces
from coordinator.leader.reach_log import ReachLog
from coordinator.runtime.busy_time import busy_s
from coordinator.runtime.clock import Clock
from coordinator.runtime.ticker import TICK_S, Ticker
from coordinator.store import added_fields
from coordinator.store.codec import COMMAND_TAGS
from coordinator.store.store import ReplicatedStore

log = logging.getLogger("coordinator.leader")

STALL_S = 0.4
"""A tick this late counts as a stall. Shorter than any practical heartbeat interval."""

STALL_RECOVERY_S = 0.1
"""Time to read queued heartbeats after a stall, before the next controller step."""

RECLAIM_INTERVAL_S = 0.005
"""Pause between slices, which limits freeing old soft state to a tenth of the loop's time."""

IN_FLIGHT_MAX = 64
"""Concurrent proposals, of up to 64 KiB each."""

BUSY_STEPS_MAX = 50
"""After this many consecutive steps with commands, the loop pauses after each step. A controller
that never finishes then cannot starve other tasks."""

PAUSE_MIN_S = 0.01
"""The shortest time between the starts of busy steps. Longer steps need no pause, because other
tasks run while they commit."""

SLOW_STEP_S = 0.01
SLOW_PAUSE_RATIO = 4.0
SLOW_PAUSE_MAX_S = 0.25
"""After a slow step that found no work, changes to its namespaces wait this many times as long, up
to the limit. Such a step reads every executor, so a large fleet's joins would otherwise keep the
leader busy."""

LATE_HEARTBEAT_S = 0.4
"""If a heartbeat waited this long, the next step waits as long, up to `LATE_PAUSE_MAX_S`. Bulk work
would otherwise delay renewals until executors time out and lose their leases."""
LATE_PAUSE_MAX_S = 1.0


class LeaderLoop:
    """Starts and stops a controller as this node gains and loses leadership."""

    def __init__(
        self,
        store: ReplicatedStore,
        clock: Clock,
        namespaces: Mapping[str, NamespaceSettings],
        *,
        generate_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        """`namespaces` are created at the start of a term if they do not exist."""
        self._store = store
        self._clock = clock
        self._namespace_settings = namespaces
        self._generate_id = generate_id
        self._controller: Controller | None = None
        self._task: asyncio.Task[None] | None = None
        self._reclaim_tasks: set[asyncio.Task[None]] = set()
        """Tasks that free the soft state of earlier terms."""
        self._state_changed = asyncio.Event()
        self._ticked_at = clock.monotonic()
        self._is_founding = False
        """Whether this node founded the cluster, and has not seen all of its members yet."""
        self._is_bootstrapping = False
        """Whether the cluster's ID or a configured namespace may still have to be created."""
        self.term = 0
        self.admission = Admission()
        self.heartbeat_wait_s = 0.0
        """How long the latest heartbeat waited between its arrival and its handling."""
        # A `Standby` maintains these.
        self.timers = ClusterTimers()
        self.restart = RestartGuard(has_journal=False)
        self.before_term: Callable[[], None] = lambda: None
        store.on_change(self._state_changed.set)
        store.consensus.on_leadership = self._leadership_changed

    @property
    def is_leading(self) -> bool:
        """Whether this node is the leader and its controller is running."""
        return self._controller is not None

    def _leadership_changed(self, is_leader: bool, term: int) -> None:  # noqa: FBT001 - a callback
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._drop_controller()
        self.term = term
        if is_leader and self._store.comparison.is_outvoted:
            self._task = asyncio.create_task(self._hand_over(), context=Context())
        elif is_leader:
            self._store.stats.leaderships += 1
            self.before_term()
            self.admission.begin_term()
            now = self._clock.monotonic()
            settings = self._namespace_settings.items()
            limits = {name: given_limits(config.policy) for name, config in settings}
            self._controller = Controller(
                self._store.state, now, self.timers, self.restart.hold_ends, limits
            )
            self._ticked_at = now
            self._is_bootstrapping = True
            # A new context keeps the ID of a request that caused the election out of the term's
            # logs.
            self._task = asyncio.get_running_loop().create_task(
                self._lead(self._controller), context=Context()
            )

    def resign(self) -> None:
        """Stop the controller of a node that was just outvoted, and pass leadership on."""
        if self.is_leading:
            self._leadership_changed(is_leader=True, term=self.term)

    async def _hand_over(self) -> None:
        """Offer leadership to each peer that is not known to be outvoted, until cancelled.

        An outvoted node may still win an election, because its log can be the only complete one.
        Starting at the term keeps two outvoted nodes from always choosing each other.
        """
        consensus = self._store.consensus
        for attempt in itertools.count(self.term):
            names = (peer.name for peer in consensus.status().peers)
            if peers := [name for name in names if name not in consensus.outvoted_peers]:
                with contextlib.suppress(ConsensusError):
                    await consensus.transfer_leadership(peers[attempt % len(peers)])
            await asyncio.sleep(TICK_S)

    async def stop(self) -> None:
        """Cancel the loop's tasks and wait for them."""
        task, self._task, self._controller = self._task, None, None
        if task is not None:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        for reclaim_task in [*self._reclaim_tasks]:
            reclaim_task.cancel()
        await asyncio.gather(*self._reclaim_tasks, return_exceptions=True)

    def _drop_controller(self) -> None:
        """Discard the controller and free its soft state in the background."""
        previous, self._controller = self._controller, None
        if previous is not None:
            task = asyncio.get_running_loop().create_task(_reclaim(previous), context=Context())
            self._reclaim_tasks.add(task)
            task.add_done_callback(self._reclaim_tasks.discard)

    async def _lead(self, controller: Controller) -> None:
        try:
            configured = ConfiguredNamespaces(self._namespace_settings, self._store.state)
            await self._bootstrap(configured)
            self._is_bootstrapping = False
            await self._run(controller, configured)
        except NotLeader:
            log.info("leader_stopped term=%d", self.term)
        except Exception:
            # Let another node take over, so that a bug does not leave the cluster without a
            # controller.
            log.exception("leader_failed term=%d", self.term)
            self._drop_controller()
            with contextlib.suppress(ConsensusError):
                await self._store.consensus.transfer_leadership()

    async def _bootstrap(self, configured: ConfiguredNamespaces) -> None:
        """Give the cluster an ID if it has none, and create the configured namespaces."""
        if self._store.state.cluster_id is None:
            self._is_founding = True
            seconds = self._clock.wall_ms() // 1000
            await self._execute_until_known(
                Bootstrap(cluster_id=self._generate_id(), epoch_base=seconds << EPOCH_SHIFT_BITS)
            )
        await self._raise_format()
        consensus, at_ms = self._store.consensus, self._clock.wall_ms()
        for name in configured.missing:
            await self._execute_until_known(
                configured.create_command(name, consensus.format_for_all, at_ms)
            )
            if name not in self._store.state.namespaces:  # a node may have left between retries
                await self._execute_until_known(
                    configured.create_command(name, self._store.state.format, at_ms)
                )
        for command in configured.policy_commands(self._store.state, at_ms):
            if added_fields.format_needed(command) > consensus.format_for_all:
                log.warning(
                    "policy_deferred namespace=%s fields=%s why=%s",
                    command.namespace,
                    ",".join(path for _, path in added_fields.added_parts(command.policy)),
                    "these settings apply once every node is up and upgraded",
                )

    async def _raise_format(self) -> None:
        """Use the base format. A new cluster uses the newest, so no feature needs all nodes."""
        with contextlib.suppress(OutcomeUnknown, Overloaded):  # the next step tries again
            await self._store.use_base_format()
            if self._is_founding:
                self._is_founding = not await self._store.use_newest_format()

    async def _complete_policies(self, configured: ConfiguredNamespaces) -> None:
        """Set the configured policy fields whose format has become writable."""
        for command in configured.policy_commands(self._store.state, self._clock.wall_ms()):
            if added_fields.format_needed(command) > self._store.consensus.format_for_all:
                continue
            with contextlib.suppress(OutcomeUnknown, Overloaded):  # the next step tries again
                outcome = await self._store.execute(command)
                _log_decision(command, outcome)
                if isinstance(outcome, Applied):
                    configured.forget(command.namespace)

    def wake(self, namespace: str) -> None:
        """Plan a namespace now, because its soft state has changed."""
        if self._controller is not None:
            self._controller.wake(namespace, self._clock.monotonic())
        self._state_changed.set()

    async def _recover_from_old_journals(self) -> None:
        """Rebuild ownership from claims if a request has shown that the state is outdated."""
        state, at_ms = self._store.state, self._clock.wall_ms()
        evidence = self.restart.evidence(state)
        if not evidence:
            return
        command = RecoverCluster(
            cluster_id=self._generate_id()[:16],
            epoch_base=at_ms // 1000 << EPOCH_SHIFT_BITS,
            at_ms=at_ms,
            outdated_id=state.cluster_id or "",
        )
        with contextlib.suppress(OutcomeUnknown, Overloaded):  # the next step tries again
            outcome = await self._store.execute(command)
            result = "started" if isinstance(outcome, Applied) else outcome.detail
            log.error("journals_outdated evidence=%s recovery=%s", evidence, result)

    async def _forget_clean_stops(self) -> None:
        """Drop the confirmed stops after a restart of all nodes, before assignments resume.

        If the journals are old copies, the shards may have run since, and nothing need show that.
        """
        if not self.restart.holds_any(now := self._clock.monotonic()):
            return
        for name, ends_at in self.restart.hold_ends.items():
            namespace = self._store.state.namespaces.get(name)
            has_records = namespace and (namespace.clean_stops.epochs or namespace.wakes.has_clean)
            if now < ends_at and has_records:
                command = ForgetCleanStops(namespace=name)
                with contextlib.suppress(OutcomeUnknown, Overloaded):  # the next step tries again
                    _log_decision(command, await self._store.execute(command))

    async def _reissue_ignored_assignments(self) -> None:
        """Commit new epochs for the assignments that the restart guard saw not starting."""
        commands = plan_ignored_assignments(self.restart, self._clock.wall_ms())
        ignored, self.restart.ignored = self.restart.ignored, {}
        try:
            for command in commands:
                _log_decision(command, await self._store.execute(command))
        except OutcomeUnknown, Overloaded:  # the next step tries again
            for name, epochs in ignored.items():
                self.restart.ignored.setdefault(name, {}).update(epochs)

    async def _execute_until_known(self, command: Command) -> Outcome:
        """Retry an idempotent command until its outcome is known."""
        while True:
            try:
                return await self._store.execute(command)
            except OutcomeUnknown:
                await asyncio.sleep(TICK_S)

    async def _run(self, controller: Controller, configured: ConfiguredNamespaces) -> None:
        ticker = Ticker(lambda _lag_s: self._tick(controller))
        busy, reach_log = 0, ReachLog(controller)
        try:
            while True:
                await self._raise_format()
                await self._complete_policies(configured)
                await self._recover_from_old_journals()
                await self._forget_clean_stops()
                await self._reissue_ignored_assignments()
                await self._yield_to_heartbeats()
                await self._recover_from_stall(controller)
                # Clear first, so that a change during this step triggers the next one.
                self._state_changed.clear()
                now = self._clock.monotonic()
                step = controller.step(self._store.state, now, self._clock.wall_ms())
                step_s = self._clock.monotonic() - now
                self._store.stats.steps.observe(step_s)
                reach_log.write(self._store.state, step.namespaces, now)
                busy = count_busy_steps(step.commands, busy)
                if not step.commands:
                    controller.delay_changes(step, until=now + step_s + idle_pause_s(step_s))
                    await self._sleep(step.wake_at - now)
                    continue
                await self._commit(controller, step.commands)
                if is_pause_due(step.commands, busy):
                    took_s = self._clock.monotonic() - now
                    await asyncio.sleep(pause_s(step.commands, took_s))
        finally:
            ticker.cancel()

    async def _yield_to_heartbeats(self) -> None:
        wait_s, self.heartbeat_wait_s = self.heartbeat_wait_s, 0.0
        if wait_s >= LATE_HEARTBEAT_S:
            await asyncio.sleep(min(wait_s, LATE_PAUSE_MAX_S))

    async def _sleep(self, seconds: float) -> None:
        """Wait for a change, at most `seconds`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)):
                await self._state_changed.wait()

    def _tick(self, controller: Controller) -> None:
        """Leave a stall for the next step to find, and sample how busy the leader is."""
        now = self._clock.monotonic()
        if now - self._ticked_at < TICK_S + STALL_S:
            self._ticked_at = now
        if self.admission.is_sample_due(now):
            # The leases are not yet extended by a stall that the next step will find.
            expired = controller.expired_executors(self._ticked_at)
            self.admission.record_sample(self._store.state, expired, busy_s(), now)

    async def _recover_from_stall(self, controller: Controller) -> None:
        """Exclude a stall from lease timing, and let queued heartbeats be processed."""
        while (gap_s := self._clock.monotonic() - self._ticked_at - TICK_S) > STALL_S:
            log.warning("leader_stood_still gap_s=%.3f", gap_s)
            self._ticked_at = self._clock.monotonic()
            controller.record_stall(gap_s)
            await asyncio.sleep(STALL_RECOVERY_S)

    async def _commit(self, controller: Controller, commands: tuple[Command, ...]) -> None:
        for chunk in itertools.batched(commands, IN_FLIGHT_MAX):
            results = await asyncio.gather(
                *(self._store.execute(command) for command in chunk), return_exceptions=True
            )
            for command, result in zip(chunk, results, strict=True):
                if isinstance(result, BaseException) and not isinstance(result, ConsensusError):
                    raise result
                outcome = None if isinstance(result, BaseException) else result
                now = self._clock.monotonic()
                controller.record_outcome(command, outcome, self._store.state, now)
                _log_decision(command, result)
            for result in results:
                if isinstance(result, NotLeader):
                    raise result

    def is_current(self, controller: Controller) -> bool:
        """Whether this controller's term is still running."""
        return self._controller is controller

    def current(self) -> Controller:
        """Return the current term's controller. Raises NotLeader."""
        if self._controller is None:
            raise NotLeader(self._store.consensus.status().leader)
        return self._controller

    def view(self, namespace: str) -> tuple[NamespaceState, SoftState] | None:
        """Return a namespace's replicated and soft state, or None if it does not exist."""
        controller = self.current()
        state = self._store.state.namespaces.get(namespace)
        if state is None:
            return None
        return state, controller.soft_state(state, self._clock.monotonic())

    def refuse_missing(self, namespace: str) -> Refused:
        """Return the refusal for a namespace that does not exist.

        "Not found" ends an executor's lease or its join, so it must not be said too early.
        """
        is_expected = namespace in self._namespace_settings or self._store.state.cluster_id is None
        if self._is_bootstrapping and is_expected:
            return Refused(Reason.RECOVERING, "the new leader is still creating namespaces; retry")
        return Refused(Reason.NAMESPACE_NOT_FOUND, f"no namespace {namespace!r}")


def is_background(commands: Sequence[Command]) -> bool:
    """Whether the step does nothing but write a load checkpoint."""
    return all(isinstance(command, RecordLoads) for command in commands)


def count_busy_steps(commands: Sequence[Command], busy: int) -> int:
    """Update the count of consecutive busy steps. An idle or background step resets it.

    A checkpoint of a million loads has commands in every step for most of a minute. Counting those
    would slow down any failover in that time.
    """
    return 0 if is_background(commands) else busy + 1


def is_pause_due(commands: Sequence[Command], busy: int) -> bool:
    """Whether to pause after this step, given the count of consecutive busy steps."""
    return is_background(commands) or busy >= BUSY_STEPS_MAX


def pause_s(commands: Sequence[Command], took_s: float) -> float:
    """How long to pause after a step. Background work leaves half of the time to other tasks."""
    if is_background(commands):
        return min(TICK_S, max(PAUSE_MIN_S, took_s))
    return max(0.0, PAUSE_MIN_S - took_s)


def idle_pause_s(step_s: float) -> float:
    """How long changes wait after a step that found no work. Deadlines do not wait."""
    return min(SLOW_PAUSE_RATIO * step_s, SLOW_PAUSE_MAX_S) if step_s >= SLOW_STEP_S else 0.0


async def _reclaim(previous: Controller) -> None:
    for _ in previous.free():
        await asyncio.sleep(RECLAIM_INTERVAL_S)


def log_applied(kind: type[Command], namespace: str, count: int) -> None:
    """Log a decision of the controller that has been committed."""
    log.info("decided command=%s namespace=%s count=%d", COMMAND_TAGS[kind], namespace, count)


def _log_decision(command: Command, result: Outcome | BaseException) -> None:
    kind = COMMAND_TAGS[type(command)]
    namespace = getattr(command, "namespace", "")
    if isinstance(command, RaiseMassFailure) and isinstance(result, Applied):
        log.warning(
            "mass_failure_raised namespace=%s silent=%d total=%d",
            namespace,
            command.silent,
            command.total,
        )
    elif isinstance(result, Applied):
        log_applied(type(command), namespace, result.count)
        if isinstance(command, FinishOverdue) and result.count:
            for claim in command.claims:
                log.error("stop_failed namespace=%s shard=%s cause=late", namespace, claim.key)
    else:
        log.warning("not_decided command=%s namespace=%s why=%s", kind, namespace, result)
