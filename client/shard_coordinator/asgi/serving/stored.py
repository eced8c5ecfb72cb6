"""Gives each request its key's value, for a middleware whose `state` is a `Stored`."""

import contextlib
from collections.abc import AsyncIterator, Callable, Container
from typing import Any, Final, Self

from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import App, Receive, Scope, Send, is_write
from shard_coordinator.asgi.base.record import is_long_poll, record_of
from shard_coordinator.asgi.base.responses import respond
from shard_coordinator.asgi.rejection import as_rejection, finish_if_unknown, respond_rejected
from shard_coordinator.asgi.serving.stored_response import (
    NO_KEYS,
    UNAVAILABLE,
    StoredResponse,
    StoreErrors,
    may_wait,
)
from shard_coordinator.asgi.serving.wake_states import WakeStates
from shard_coordinator.errors import ShardCoordinatorError
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored import Stored
from shard_coordinator.stored.database.marks import Marks
from shard_coordinator.stored.database.sql import SqlBackend
from shard_coordinator.stored.deadlines import Waiter
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.health import HealthTracker, StoreHealth
from shard_coordinator.stored.late_saves import SlowWrites
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.stores import (
    limits_of,
    open_shard,
    use_for_job,
    watched_cache,
    write_before_read,
)
from shard_coordinator.stored.transactions.request_state import RequestState
from shard_coordinator.stored.uses import KeyUse
from shard_coordinator.stored.values import StoredValue
from shard_coordinator.wire.hashing import cached_shard_for, is_left_over

_UNKNOWN: Final = StoreHealth(None, 0.0, None, "", has_probe=False)


class StoredKeys:
    """Stands in for the state of every shard."""

    def __init__(
        self,
        stored: Stored[Any],
        read_key: Callable[[Scope], object],
        shard_count: int | None,
        always: Container[str],
    ) -> None:
        self._stored: Final = stored
        self._read_key: Final = read_key
        self._shard_count: Final = shard_count
        self._always: Final = always
        limits = limits_of(stored)
        self._holds_writes: Final = limits.holds_writes
        self._holds_reads: Final = limits.holds_reads
        self._health: HealthTracker | None = None
        self._slow_writes: SlowWrites | None = None
        self.marks: Marks | None = None  # of a `SqlStore`, while it is watched
        self.counts: Final = RequestCounts()
        self._errors: Final = StoreErrors(self.counts)
        self.memory: Final = stored.memory
        self._wake_states: WakeStates | None = None

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Keep `store_health` up to date during the block, even without shards."""
        async with watched_cache(self._stored) as cache:
            cache.loader.is_rejection = _is_rejection
            self._health, self._slow_writes = cache.health, cache.saver.slow_writes
            self.marks = cache.backend.marks if isinstance(cache.backend, SqlBackend) else None
            yield

    def states_for_wakes(self) -> WakeStates:
        """Begin to keep each shard's value for `wake_in`."""
        self._wake_states = self._wake_states or WakeStates(self._stored)
        return self._wake_states

    def move_wait_s(self) -> float:
        """Return how long a move may hold new requests, because responses wait for slow saves."""
        return 0.0 if self._slow_writes is None else self._slow_writes.move_wait_s()

    def store_health(self) -> StoreHealth:
        """Return whether this worker can use its store."""
        return _UNKNOWN if self._health is None else self._health.health()

    @contextlib.asynccontextmanager
    async def open(self, shard: Shard) -> AsyncIterator[Self]:
        """Run a shard. One for a single key, or from another `shard_count`, ends when empty."""
        is_for_one_key = self._shard_count is None and shard.key not in self._always
        ends = is_for_one_key or is_left_over(shard.key, self._shard_count)
        async with open_shard(
            self._stored,
            shard,
            ends_when_idle=ends,
            shard_of=self._shard_of,
            shard_count=self._shard_count,
        ):
            try:
                yield self
            finally:
                if self._wake_states is not None:
                    self._wake_states.forget(shard)

    @contextlib.asynccontextmanager
    async def for_job(self, shard: Shard) -> AsyncIterator[StoredValue[Any]]:
        """Load the shard's own key. The block ends once its changes are saved or discarded."""
        is_loaded = False
        try:
            async with use_for_job(self._stored, shard) as stored:
                is_loaded = True
                if self._wake_states is not None:
                    self._wake_states.keep(shard, stored)
                yield stored
        except Exception as error:
            if not (is_loaded or shard.activity.is_kept()) and (rejection := as_rejection(error)):
                finish_if_unknown(shard, rejection)  # or the failed run would wake it for ever
            raise

    def _shard_of(self, key: str) -> str:
        return key if self._shard_count is None else cached_shard_for(key, self._shard_count)

    def write_before(self, shard: Shard, scope: Scope) -> Waiter | None:
        """Return a waiter for the write that must end before this request begins, if it is a read.

        Its response would have to wait for that write anyway. But a GET may change its key, as a
        poll does that takes an item. If its client gave up after the handler had run, or got 503,
        the item would be lost. A read that has not begun can be refused without harm, which `serve`
        does if the waiter times out.
        """
        if not self._holds_reads or is_write(scope) or not may_wait(scope):
            return None
        return write_before_read(self._stored, shard, record_of(scope).stored_key or shard.key)

    async def serve(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Load the request's key, and run the application."""
        shard, writes, response = scope["state"]["shard"], is_write(scope), None
        waits = self._holds_writes if writes else self._holds_reads and may_wait(scope)
        use: KeyUse[Entry] = KeyUse(
            is_changing=writes and not is_long_poll(scope),
            is_read=not (writes or waits) and scope["type"] == "http",
            may_confirm=not waits,
        )
        state = scope["state"] = RequestState(scope["state"])
        state.use = use
        try:
            key = self._key_of(scope, shard)
            may_delete = scope.get("method") == "DELETE"
            borrowed = self._stored.borrow(shard, key, allow_unreadable=may_delete, use=use)
            async with borrowed as stored:
                if self._wake_states is not None:
                    self._wake_states.keep(shard, stored)
                keys = RequestKeys(stored, is_write=writes) if waits else None
                response = StoredResponse(
                    app, scope, send, self._errors, failures=stored, keys=keys
                )
                with stored.for_request(state), keys or NO_KEYS:
                    await response.run(receive)
        except Exception as error:
            if response is None:
                await self._refuse(app, scope, send, error)
            elif not await response.explain(error):
                raise

    def _key_of(self, scope: Scope, shard: Shard) -> str:
        key: object = record_of(scope).stored_key
        if key is None:  # the sender has no `Stored`
            key = shard.key if self._shard_count is None else self._read_key(scope)
        if isinstance(key, str) and shard.key == self._shard_of(key):
            return key
        raise ShardCoordinatorError("the workers have different values of `key` or `shard_count`")

    async def _refuse(self, app: App, scope: Scope, send: Send, error: Exception) -> None:
        if (rejection := as_rejection(error)) is not None:
            await respond_rejected(app, scope, send, rejection)
            return
        self._errors.report(scope, error)
        await respond(app, scope, send, 503, UNAVAILABLE)


def _is_rejection(error: Exception) -> bool:
    return as_rejection(error) is not None
