"""Tells the API what to withhold after a restart of all nodes, whose journals may be outdated."""

from coordinator.core.state.namespace import NamespaceState
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore


class RestartChecks:
    """The API's questions to the `RestartGuard`. They work on any node."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock

    def withholds_assignments(self, namespace: str) -> bool:
        """Whether leases from before a restart of all nodes may be valid."""
        return self._loop.restart.holds(namespace, self._clock.monotonic())

    def restart_hold_s(self, namespace: str) -> float:
        """Seconds for which assignments are still withheld after a restart of all nodes."""
        now = self._clock.monotonic()
        return max(0.0, self._loop.restart.hold_ends.get(namespace, now) - now)

    def is_ambiguous(self, revision: int, read_at: float) -> bool:
        """Whether a cursor that was read at this time may be from entries that a restart lost."""
        now = self._clock.monotonic()
        return self._loop.restart.is_ambiguous(self._store.state, revision, now, read_at)

    async def check_cursor(self, namespace: NamespaceState, revision: int) -> None:
        """Take a cursor ahead of the leader as a sign of old journals."""
        guard = self._loop.restart
        if self._loop.is_leading and guard.is_checking(self._store.state, self._clock.monotonic()):
            await self._store.consensus.confirm_leadership()
            # The namespace may have been deleted and recreated meanwhile.
            if self._store.state.namespaces.get(namespace.info.name) is namespace:
                guard.check_cursor(namespace, revision)
                self._loop.wake(namespace.info.name)
