"""Serves owner lookups that create a shard or wait for its owner."""

from coordinator.core.commands import Reason, Refused
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import describe_wait
from coordinator.leader.declarations import Declarations
from coordinator.leader.loop import LeaderLoop
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore


class Lookups:
    """The lookups that a follower cannot answer from its replica."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock
        self._declarations = Declarations(store)

    def expects_room(self, namespace: str) -> bool:
        """Whether the namespace's shards end by themselves, so that it does not stay full."""
        view = self._loop.view(namespace)
        return view is not None and bool(
            view[0].info.policy.idle_shard_ttl_s or view[1].stats.ended_total
        )

    async def owner_of(
        self, namespace: str, key: str, *, create: bool, timeout_s: float
    ) -> Refused | None:
        """Declare the shard if `create` is set, and wait up to `timeout_s` for it to get an owner.

        A shard that is being retired is declared again once it is gone. Returns None unless the
        shard is missing and cannot be declared. The caller then reads the state.
        """
        self._loop.current()
        deadline = self._clock.monotonic() + timeout_s
        while True:
            state = self._store.state.namespaces.get(namespace)
            if state is None:
                return self._loop.refuse_missing(namespace)
            shard = state.shards.get(key)
            if shard is None:
                if not create:
                    return Refused(Reason.SHARD_NOT_FOUND, f"no shard {key!r}")
                if (refusal := await self._declarations.declare(namespace, key)) is not None:
                    return refusal
                continue
            if not _gets_owner_soon(state, shard):
                return None
            left_s = deadline - self._clock.monotonic()
            if not await self._store.watches.wait((namespace, None), state.revision, left_s):
                return None


def _gets_owner_soon(state: NamespaceState, shard: Shard) -> bool:
    """Whether a lookup should wait for the shard's next owner."""
    if shard.fate is Fate.RETIRED:
        return True
    if shard.executor is not None or shard.fate is Fate.PARKED:
        return False
    # A reservation or a lack of room can last long, and would tie up long-poll slots.
    return shard.reserved is None and not describe_wait(state, shard.key)
