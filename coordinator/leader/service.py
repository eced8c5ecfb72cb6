"""The API's interface to the leader. Each kind of request has a module of its own."""

from collections.abc import Callable

from coordinator.consensus import Confirmation, ConsensusError
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.soft_state import SoftState
from coordinator.leader.cluster_restart import RestartChecks
from coordinator.leader.departures import Departures
from coordinator.leader.heartbeats import ConfirmedTerm, Heartbeats
from coordinator.leader.idle_offers import IdleOffers
from coordinator.leader.lookups import Lookups
from coordinator.leader.loop import LeaderLoop
from coordinator.leader.shard_reports import ShardReports
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore


class LeaderService:
    """Unless they say otherwise, its methods and parts raise NotLeader on other nodes."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self.departures = Departures(loop, store, clock)
        self.heartbeats = Heartbeats(loop, store, clock, self.departures)
        self.shard_reports = ShardReports(loop, store, clock)
        self.idle_offers = IdleOffers(loop, store, clock)
        self.lookups = Lookups(loop, store, clock)
        self.restart_checks = RestartChecks(loop, store, clock)

    @property
    def is_leading(self) -> bool:
        """Whether this node is the leader and its controller is running."""
        return self._loop.is_leading

    def view(self, namespace: str) -> tuple[NamespaceState, SoftState] | None:
        """Return a namespace's replicated and soft state, or None if it does not exist."""
        return self._loop.view(namespace)

    def wake(self, namespace: str) -> None:
        """Give a namespace a turn after a change to its soft state. Works on any node."""
        self._loop.wake(namespace)

    async def confirmed(self) -> ConfirmedTerm:
        """Wait for a new confirmation from a quorum that this node is the leader."""
        controller = self._loop.current()
        return ConfirmedTerm(controller, await self._store.consensus.confirm_leadership())

    def when_confirmed(
        self, callback: Callable[[ConfirmedTerm | None], None], patience_s: float = 0.0
    ) -> Confirmation:
        """Like `confirmed`, but without a task. `callback` receives None on failure.

        The confirmation may be delayed by `patience_s` to share it with other requests. Raises
        Overloaded if too many are waiting.
        """
        controller = self._loop.current()

        def on_result(result: int | ConsensusError) -> None:
            callback(
                None if isinstance(result, ConsensusError) else ConfirmedTerm(controller, result)
            )

        return self._store.consensus.when_confirmed(on_result, patience_s=patience_s)
