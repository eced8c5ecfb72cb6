"""Serves owner lookups that create a shard or wait for its owner."""

from collections.abc import Collection
from contextvars import Context

from coordinator.core.commands import Applied, AssignShards, DeclareShards, Outcome, Reason, Refused
from coordinator.core.model.formats import PLACED_FORMAT
from coordinator.core.model.shard import Fate, Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.room import describe_wait
from coordinator.leader.declarations import Declarations, Refusals
from coordinator.leader.loop import LeaderLoop, log_applied
from coordinator.runtime.clock import Clock
from coordinator.store.store import ReplicatedStore


class Lookups:
    """The lookups that a follower cannot answer from its replica."""

    def __init__(self, loop: LeaderLoop, store: ReplicatedStore, clock: Clock) -> None:
        self._loop = loop
        self._store = store
        self._clock = clock
        self._declarations = Declarations(store, self._create_and_assign)

    def expects_room(self, namespace: str) -> bool:
        """Whether the namespace's shards end by themselves, so that it does not stay full."""
        view = self._loop.view(namespace)
        return view is not None and bool(
            view[0].info.policy.idle_shard_ttl_s or view[1].stats.ended_total
        )

    async def wait_for_owners(
        self, namespace: str, keys: Collection[str], *, create: bool, timeout_s: float
    ) -> Refusals:
        """Declare the shards if `create` is set, and wait up to `timeout_s` for their owners.

        A shard that is being retired is declared again once it is gone. Returns the refusals of
        the shards that are missing and cannot be declared. The caller then reads the state.
        """
        if (view := self._loop.view(namespace)) is not None:
            view[1].failing_keys.record_lookups(keys, self._clock.monotonic())
        deadline = self._clock.monotonic() + timeout_s
        refusals: Refusals = {}
        while True:
            state = self._store.state.namespaces.get(namespace)
            if state is None:
                return refusals | dict.fromkeys(keys, self._loop.refuse_missing(namespace))
            shards = {key: state.shards.get(key) for key in keys if key not in refusals}
            keys = [key for key, one in shards.items() if not one or _gets_owner_soon(state, one)]
            if not keys:
                return refusals
            if missing := [key for key in keys if shards[key] is None]:
                refusals |= await self._declare(namespace, missing, create=create)
                continue
            left_s = deadline - self._clock.monotonic()
            if not await self._store.watches.wait((namespace, None), state.revision, left_s):
                return refusals

    async def _create_and_assign(self, command: DeclareShards) -> Outcome:
        """Commit a declaration, with the shards' owners if the controller can choose them now."""
        controller, store, clock = self._loop.current(), self._store, self._clock
        if store.consensus.format_for_all >= PLACED_FORMAT:
            now, at_ms = clock.monotonic(), clock.wall_ms()
            command = controller.with_owners(command, store.state, now, at_ms)
        outcome = await store.execute(command)
        if self._loop.is_current(controller):
            controller.record_declaration(command, outcome, store.state, clock.monotonic())
        if isinstance(outcome, Applied) and outcome.created:
            self._log_assignment(command)
        return outcome

    def _log_assignment(self, command: DeclareShards) -> None:
        """Log new shards' owners in the same way, whichever entry has assigned them."""
        namespace = self._store.state.namespaces.get(command.namespace)
        if command.placements and namespace is not None:
            count = sum(one.key in namespace.owned(one.executor) for one in command.placements)
            # A new context leaves out the ID of whichever request came first.
            Context().run(log_applied, AssignShards, command.namespace, count)

    async def _declare(self, namespace: str, keys: list[str], *, create: bool) -> Refusals:
        if not create:
            return {key: Refused(Reason.SHARD_NOT_FOUND, f"no shard {key!r}") for key in keys}
        refusals = await self._declarations.declare(namespace, keys)
        is_full = any(one.reason is Reason.QUOTA_EXCEEDED for one in refusals.values())
        if is_full and (view := self._loop.view(namespace)) is not None:
            view[1].limits.refused_at = self._clock.monotonic()
        return refusals


def _gets_owner_soon(state: NamespaceState, shard: Shard) -> bool:
    """Whether a lookup should wait for the shard's next owner."""
    if shard.fate is Fate.RETIRED:
        return True
    if shard.executor is not None or shard.fate is Fate.PARKED:
        return False
    # A reservation or a lack of room can last long, and would tie up long-poll slots.
    return shard.reserved is None and not describe_wait(state, shard.key)
