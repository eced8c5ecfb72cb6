"""Ends incarnations that leave, exit, are evicted or are replaced by a successor."""

from coordinator.consensus import NotLeader, Overloaded, TooLarge
from coordinator.core.commands import (
    CloseIncarnation,
    Entry,
    EvictExecutor,
    InheritShards,
    Outcome,
    Reason,
    Refused,
)
from coordinator.core.model.types import CloseCause, Incarnation
from coordinator.core.ownership.decisions.membership import close_command, record_exit
from coordinator.core.placement.fleet_summary import build_fleet
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.loop import LeaderLoop
from coordinator.leader.shielded import run_shielded
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore


class Departures:
    """The leader's handling of executors that go away."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock

    async def leave(self, namespace: str, executor: str, incarnation: str) -> Outcome:
        """Remove an incarnation that has stopped all its shards, and reassign them."""
        await self._store.consensus.confirm_leadership()
        view = self._find(namespace, executor)
        if isinstance(view, Refused):
            return view
        state, soft = view
        record = state.executors[executor]
        if record.predecessor == incarnation:
            # Its successor no longer has to wait for the lease to expire.
            return await self.commit_and_record(
                InheritShards(
                    namespace=namespace,
                    executor=executor,
                    predecessor=incarnation,
                    at_ms=self._clock.wall_ms(),
                ),
                state,
                soft,
            )
        if record.incarnation != incarnation:
            return Refused(
                Reason.INCARNATION_CLOSED,
                f"incarnation {incarnation!r} of {executor!r} has ended",
                cause=state.closed.get((executor, incarnation), CloseCause.EXPIRED),
            )
        if record.predecessor is not None:
            entry = EvictExecutor(
                namespace=namespace,
                executor=executor,
                incarnation=incarnation,
                at_ms=self._clock.wall_ms(),
            )
            outcome = await self.evict(namespace, executor, entry, force=False)
        else:
            outcome = await self._close(state, soft, executor, CloseCause.LEFT)
        if isinstance(outcome, Refused) and outcome.reason is Reason.CONFLICT:
            # A successor joined in the meantime. Retry, so that it inherits the shards.
            return await self.leave(namespace, executor, incarnation)
        return outcome

    async def report_exit(self, namespace: str, exited: Incarnation) -> bool:
        """End the lease of a process that has exited. Return whether it is still registered."""
        await self._store.consensus.confirm_leadership()
        view, clock = self._loop.view(namespace), self._clock
        if view is None or not record_exit(*view, exited, clock.monotonic(), clock.wall_ms()):
            return False
        self._loop.wake(namespace)
        return True

    async def evict(self, namespace: str, executor: str, entry: Entry, *, force: bool) -> Outcome:
        """Commit an eviction, which may be wrapped with an idempotency key.

        The shards move when the lease expires. With `force` they move at once, although the
        executor may keep running them until then.
        """
        view = self._find(namespace, executor)
        if isinstance(view, Refused):
            return await self._store.execute(entry)  # returns the stored outcome or a refusal
        state, soft = view
        outcome = await self.commit_closing(state, soft, executor, entry)
        record = state.executors.get(executor)
        is_evicted = record is not None and record.evicted and record.predecessor is None
        if force and is_evicted:
            return await self._close(state, soft, executor, CloseCause.EVICTED)
        return outcome

    async def commit_closing(
        self, state: NamespaceState, soft: SoftState, executor: str, entry: Entry
    ) -> Outcome:
        """Commit an entry that closes the current incarnation, suspending its renewals meanwhile.

        Renewals resume if the entry was refused, never reached the log, or was a retry aimed at an
        earlier incarnation. This holds even if the caller is cancelled.
        """
        record = state.executors.get(executor)
        if record is None:
            return await self._store.execute(entry)
        proposal = object()
        soft.leases.close(executor, record.incarnation, proposal)

        async def commit() -> Outcome:
            try:
                outcome = await self._store.execute(entry)
            except NotLeader, Overloaded, TooLarge:
                soft.leases.reopen(executor, record.incarnation, proposal)
                raise
            after = state.executors.get(executor)
            if after is not None and after.incarnation == record.incarnation and not after.evicted:
                soft.leases.reopen(executor, record.incarnation, proposal)
            return outcome

        return await run_shielded(commit())

    async def commit_and_record(
        self, command: CloseIncarnation | InheritShards, state: NamespaceState, soft: SoftState
    ) -> Outcome:
        """Commit a command and report its outcome to the controller."""
        controller = self._loop.current()

        async def commit() -> Outcome:
            if isinstance(command, CloseIncarnation):
                outcome = await self.commit_closing(state, soft, command.executor, command)
            else:
                outcome = await self._store.execute(command)
            controller.record_outcome(command, outcome, self._store.state, self._clock.monotonic())
            return outcome

        return await run_shielded(commit())

    def _find(self, namespace: str, executor: str) -> tuple[NamespaceState, SoftState] | Refused:
        view = self._loop.view(namespace)
        if view is None:
            return self._loop.refuse_missing(namespace)
        if executor not in view[0].executors:
            return Refused(Reason.EXECUTOR_NOT_FOUND, f"no executor {executor!r}")
        return view

    async def _close(
        self, state: NamespaceState, soft: SoftState, executor: str, cause: CloseCause
    ) -> Outcome:
        record = state.executors[executor]
        now = self._clock.monotonic()
        fleet = build_fleet(state, soft, now)
        command = close_command(
            state, soft, fleet, record, cause=cause, now=now, at_ms=self._clock.wall_ms()
        )
        return await self.commit_and_record(command, state, soft)
