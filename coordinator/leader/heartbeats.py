"""Renews leases, and commits the joins, profile changes and claims that heartbeats carry.

A heartbeat is acknowledged only after a quorum has confirmed this node's leadership, and the
confirmation must start after the request arrived. A deposed leader thus cannot renew a lease.

During bulk work, nearly every heartbeat lists its shards. A late one still renews its lease, but
its loads are recorded only as often as for an executor at rest. If heartbeats wait even longer, the
leader skips their lists and asks for them again.
"""

import logging
from dataclasses import replace
from itertools import chain, islice
from typing import assert_never

from msgspec import Struct

from coordinator.consensus import NotLeader
from coordinator.core.commands import (
    AdoptClaims,
    Applied,
    InheritShards,
    Outcome,
    Reason,
    Refused,
    UpdateExecutor,
)
from coordinator.core.controller.controller import Controller
from coordinator.core.ownership.decisions.membership import arrival_floor, join_command
from coordinator.core.ownership.trackers.claims import chunk_claims, rejected_claims, stray_keys
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.heartbeat import Heartbeat, RequiredAction
from coordinator.core.tracking.intake import (
    can_list_wait,
    is_very_large,
    record_heartbeat,
    validate_heartbeat,
)
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.call_keys import CallKeyRenewals
from coordinator.leader.departures import Departures
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore

log = logging.getLogger("coordinator.leader")

VALIDATION_ATTEMPTS = 6
"""A heartbeat is validated again after each `RequiredAction` that it needs."""

LATE_S = 0.2
"""A heartbeat that has waited this long renews its lease, but its loads may be skipped."""

OVERLOADED_S = 0.5
"""While heartbeats wait this long, the leader does not even decode their shard lists."""

SLOW_LIST_S = 0.1
"""After a shard list that took this long to read, the executor's next ones may be skipped. The
heartbeats behind such a list wait in their sockets, so the two limits above miss that delay."""

ADDRESSES_COMPARED = 256
"""A join looks for a shared address among this many of the newest executors. Workers behind one
port start together, and comparing all would take most of a join's time in a large fleet."""


class HeartbeatResult(Struct, frozen=True):
    """A renewed lease, and the state from which the rest of the response is read."""

    state: NamespaceState
    soft: SoftState
    term: int
    not_renewed: tuple[str, ...]


class ConfirmedTerm(Struct, frozen=True):
    """A term that a quorum confirmed. It may have ended since."""

    controller: Controller
    term: int


class Heartbeats:
    """The leader's handling of heartbeats."""

    def __init__(
        self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock, departures: Departures
    ) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock
        self._departures = departures
        self._call_keys = CallKeyRenewals(store)
        self.total: dict[str, int] = {}
        """The number of heartbeats by outcome."""

    def can_skip_list(
        self, namespace: str, executor: str, received_at: float, confirmed: ConfirmedTerm
    ) -> bool:
        """Whether to renew a lease without reading the shard list, to save the leader's time.

        Lists are always read during a recovery, in which they decide who owns each shard.
        """
        state = self._store.state.namespaces.get(namespace)
        if state is None:
            return False
        if self._wait_s(received_at) < OVERLOADED_S:
            if not self._loop.is_current(confirmed.controller):
                return False
            soft = confirmed.controller.soft_state(state, self._clock.monotonic())
            if not (is_very_large(state) or soft.reports.read_s.get(executor, 0.0) >= SLOW_LIST_S):
                return False
            if not can_list_wait(state, soft, executor, received_at):
                return False
        return not self.is_recovering(namespace, received_at)

    def is_recovering(self, namespace: str, received_at: float) -> bool:
        """Whether the shard lists of heartbeats decide who owns the namespace's shards."""
        cluster, guard = self._store.state, self._loop.restart
        state = cluster.namespaces.get(namespace)
        if state is not None and state.info.window is not None:
            return True
        return guard.holds_any(received_at) or guard.is_checking(cluster, received_at)

    def _wait_s(self, received_at: float) -> float:
        """How long heartbeats wait. An overloaded leader serves the newest ones first."""
        own_wait_s = self._clock.monotonic() - received_at
        return max(own_wait_s, self._store.consensus.confirmation_backlog_s)

    def try_heartbeat(
        self, namespace: str, heartbeat: Heartbeat, confirmed: ConfirmedTerm
    ) -> HeartbeatResult | None:
        """Acknowledge a heartbeat that needs no commit.

        Otherwise record nothing and return None; the caller then uses `heartbeat`.
        """
        controller, now = confirmed.controller, self._clock.monotonic()
        self._loop.heartbeat_wait_s = self._wait_s(heartbeat.received_at)
        heartbeat.is_late = self._loop.heartbeat_wait_s >= LATE_S
        state = self._store.state.namespaces.get(namespace)
        if state is None or not self._loop.is_current(controller):
            return None
        if not self._fits_journal(state, heartbeat):
            return None
        soft = controller.soft_state(state, now)
        if validate_heartbeat(state, soft, heartbeat) is not None:
            return None
        if not record_heartbeat(state, soft, heartbeat):
            return None
        if heartbeat.body.shards is not None:
            soft.reports.read_s[heartbeat.executor] = self._clock.monotonic() - now
        self._count("ok")
        return self._result(state, soft, heartbeat, confirmed.term)

    async def heartbeat(
        self, namespace: str, heartbeat: Heartbeat, confirmed: ConfirmedTerm
    ) -> HeartbeatResult | Refused:
        """Commit any changes that the heartbeat needs, then acknowledge or refuse it.

        `confirmed` must have been requested after the heartbeat arrived.
        """
        result = await self._acknowledge(confirmed.controller, namespace, heartbeat, confirmed.term)
        self._count(result.reason if isinstance(result, Refused) else "ok")
        return result

    def _require_current(self, controller: Controller) -> None:
        if not self._loop.is_current(controller):
            raise NotLeader(self._store.consensus.status().leader)

    def _fits_journal(self, namespace: NamespaceState, heartbeat: Heartbeat) -> bool:
        """After a restart of all nodes, whether the state accounts for the executor's lease."""
        guard, state = self._loop.restart, self._store.state
        if not guard.is_checking(state, heartbeat.received_at):
            return True
        had_evidence = guard.evidence(state)
        fits = guard.check_heartbeat(namespace, heartbeat)
        if guard.evidence(state) and not had_evidence:
            self._loop.wake(namespace.info.name)
        return fits

    def _result(
        self, state: NamespaceState, soft: SoftState, heartbeat: Heartbeat, term: int
    ) -> HeartbeatResult:
        needs_relief = soft.overloads.wants_pass and heartbeat.executor in soft.overloads.due
        if needs_relief or soft.health_checks.is_decision_due or soft.key_lists.has_first_read:
            soft.key_lists.has_first_read = False
            self._loop.wake(state.info.name)
        if heartbeat.profile.call_address:
            self._call_keys.begin_if_due(state, heartbeat.at_ms)
        is_held = self._loop.restart.holds(state.info.name, heartbeat.received_at)
        strays = stray_keys(state, heartbeat) if is_held else rejected_claims(state, heartbeat)
        return HeartbeatResult(state, soft, term, (*state.overdue_of(heartbeat.executor), *strays))

    def _count(self, outcome: str) -> None:
        self._loop.admission.heartbeats += 1
        self.total[outcome] = self.total.get(outcome, 0) + 1

    async def _acknowledge(
        self, controller: Controller, namespace: str, heartbeat: Heartbeat, term: int
    ) -> HeartbeatResult | Refused:
        for _ in range(VALIDATION_ATTEMPTS):
            self._require_current(controller)
            state = self._store.state.namespaces.get(namespace)
            if state is None:
                return self._loop.refuse_missing(namespace)
            if not self._fits_journal(state, heartbeat):
                return Refused(
                    Reason.RECOVERING,
                    "the cluster restarted and is comparing its journals with the executors;"
                    " retry, and include `shards` in the heartbeat",
                )
            soft = controller.soft_state(state, self._clock.monotonic())
            outcome: Outcome
            match validate_heartbeat(state, soft, heartbeat):
                case None:
                    is_recorded = record_heartbeat(state, soft, heartbeat)
                    return (
                        self._result(state, soft, heartbeat, term)
                        if is_recorded
                        else _retry_later(heartbeat)
                    )
                case RequiredAction.WAIT:
                    outcome = _retry_later(heartbeat)
                case RequiredAction.JOIN:
                    outcome = await self._step_to_join(state, soft, heartbeat)
                case RequiredAction.UPDATE:
                    soft.reports.announce_update(state, heartbeat)
                    outcome = await self._update(state, heartbeat)
                case RequiredAction.INHERIT:
                    outcome = await self._inherit(state, soft, heartbeat)
                case RequiredAction.CLAIM:
                    outcome = await self._adopt(controller, state, soft, heartbeat)
                case Refused() as refusal:
                    outcome = refusal
                case never:
                    assert_never(never)
            if isinstance(outcome, Refused):
                return outcome
        return _retry_later(heartbeat)

    async def _update(self, state: NamespaceState, heartbeat: Heartbeat) -> Outcome:
        """Commit an executor's changed profile."""
        return await self._store.execute(
            UpdateExecutor(
                namespace=state.info.name,
                executor=heartbeat.executor,
                incarnation=heartbeat.body.incarnation,
                profile=heartbeat.profile,
                at_ms=self._clock.wall_ms(),
            )
        )

    async def _step_to_join(
        self, state: NamespaceState, soft: SoftState, heartbeat: Heartbeat
    ) -> Outcome:
        """A first call key comes first, so that a router that sees the executor can call it."""
        if heartbeat.profile.call_address and state.info.call_keys is None:
            return await self._call_keys.renew_if_due(state, heartbeat.at_ms)
        outcome = await self._join(state, soft, heartbeat)
        soft.rollout.record_join(heartbeat.executor, outcome, self._clock.monotonic())
        return outcome

    async def _join(self, state: NamespaceState, soft: SoftState, heartbeat: Heartbeat) -> Outcome:
        """Register an incarnation, and stop renewing the one that it supersedes."""
        admission, namespace = self._loop.admission, state.info.name
        if refusal := admission.refusal(self._store.state, state, heartbeat):
            log.warning(
                "join_refused namespace=%s executor=%s why=%s",
                namespace,
                heartbeat.executor,
                refusal.detail,
            )
            return refusal
        at_ms = self._clock.wall_ms()
        floor = arrival_floor(state, soft, heartbeat, at_ms)
        command = replace(join_command(state, soft, heartbeat, at_ms), epoch_floor=floor)
        with admission.committing(namespace):
            outcome = await self._departures.commit_closing(
                state, soft, heartbeat.executor, command
            )
        if isinstance(outcome, Applied):
            soft.forget_reports(heartbeat.executor)
            log.info("executor_joined namespace=%s executor=%s", namespace, heartbeat.executor)
            _warn_of_shared_address(state, heartbeat)
        return outcome

    async def _inherit(
        self, state: NamespaceState, soft: SoftState, heartbeat: Heartbeat
    ) -> Outcome:
        """End the wait of a successor that already runs shards, so that it can claim them."""
        command = InheritShards(
            namespace=state.info.name,
            executor=heartbeat.executor,
            predecessor=state.executors[heartbeat.executor].predecessor or "",
            at_ms=heartbeat.at_ms,
        )
        while isinstance(await self._departures.commit_and_record(command, state, soft), Applied):
            record = state.executors.get(heartbeat.executor)
            if record is None or record.ending is None:  # that was the last batch
                break
        return Applied()

    async def _adopt(
        self, controller: Controller, state: NamespaceState, soft: SoftState, heartbeat: Heartbeat
    ) -> Outcome:
        """Commit an executor's claims to the shards that it already runs."""
        chunks = chunk_claims(soft.claims.uncommitted(state, heartbeat))
        # Without claims, the lease length must still be committed.
        for chunk in chain([next(chunks, ())], chunks):
            command = AdoptClaims(
                namespace=state.info.name,
                executor=heartbeat.executor,
                incarnation=heartbeat.body.incarnation,
                claims=chunk,
                is_held=True,
                at_ms=heartbeat.at_ms,
                lease_s=0.0 if heartbeat.body.joining else heartbeat.lease_s,
            )
            outcome = await self._store.execute(command)
            if isinstance(outcome, Refused):
                return _retry_later(heartbeat)  # the incarnation or claim window has closed
            controller.record_outcome(command, outcome, self._store.state, self._clock.monotonic())
        return Applied()


def _warn_of_shared_address(state: NamespaceState, heartbeat: Heartbeat) -> None:
    """Workers behind one port receive each other's requests, which they must reject."""
    address = heartbeat.profile.address
    newest = islice(reversed(state.executors.items()), ADDRESSES_COMPARED)
    for name, other in newest if address else ():
        if other.profile.address == address and name != heartbeat.executor:
            log.warning(
                "executor_address_shared namespace=%s executor=%s other=%s address=%s hint=%s",
                state.info.name,
                heartbeat.executor,
                name,
                address,
                "give each process its own address",
            )
            return


def _retry_later(heartbeat: Heartbeat) -> Refused:
    return Refused(
        Reason.RECOVERING, f"a change to executor {heartbeat.executor!r} is being committed; retry"
    )
