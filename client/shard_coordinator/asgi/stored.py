"""Gives each request its key's value, for a middleware whose `state` is a `Stored`."""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any, Final, Self

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi.counts import RequestCounts
from shard_coordinator.asgi.messages import STORED_KEY, App, Receive, Scope, Send
from shard_coordinator.asgi.rejection import as_rejection, respond_rejected
from shard_coordinator.asgi.responses import respond
from shard_coordinator.errors import ShardCoordinatorError
from shard_coordinator.hashing import shard_for
from shard_coordinator.shard import Shard
from shard_coordinator.stored import Stored

_log: Final = logging.getLogger("client.asgi")

_LOG_INTERVAL_S: Final = 5.0
_ASSIGNED: Final = (
    "assigning to `shard_state` saves nothing; change its value in place, or assign to"
    " `request.state.stored.value`"
)


class StoredKeys:
    """Stands in for the state of every shard."""

    def __init__(
        self,
        stored: Stored[Any],
        read_key: Callable[[Scope], object],
        shard_count: int | None,
        always: Collection[str],
    ) -> None:
        self._stored: Final = stored
        self._read_key: Final = read_key
        self._shard_count: Final = shard_count
        self._always: Final = always
        self._log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)
        self.counts: Final = RequestCounts()
        self.memory: Final = stored.memory

    @contextlib.asynccontextmanager
    async def open(self, shard: Shard) -> AsyncIterator[Self]:
        """Run a shard. One that exists for a single key ends when that key is dropped."""
        is_for_one_key = self._shard_count is None and shard.key not in self._always
        async with self._stored.open(shard, ends_when_idle=is_for_one_key):
            yield self

    async def serve(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Load the request's key, and run the application."""
        state, is_loaded = scope["state"], False
        shard = state["shard"]
        try:
            async with self._stored.borrow(shard, self._key_of(scope, shard)) as stored:
                is_loaded = True
                with stored.for_request(state):
                    await app(scope, receive, send)
                if state.get("shard_state", stored.value) is not stored.value:
                    raise TypeError(_ASSIGNED)  # noqa: TRY301 - passes through the handler below
        except Exception as error:
            if is_loaded:
                raise
            await self._refuse(app, scope, send, error)

    def _key_of(self, scope: Scope, shard: Shard) -> str:
        key = scope.get(STORED_KEY)
        if key is None:  # the sender is of an earlier release, or has no `Stored`
            key = shard.key if self._shard_count is None else self._read_key(scope)
        if isinstance(key, str):
            count = self._shard_count
            if shard.key == (key if count is None else shard_for(key, count)):
                return key
        raise ShardCoordinatorError("the workers have different values of `key` or `shard_count`")

    async def _refuse(self, app: App, scope: Scope, send: Send, error: Exception) -> None:
        if (rejection := as_rejection(error)) is not None:
            await respond_rejected(app, scope, send, rejection)
            return
        if self._log_throttle.allows(lease_now_s()):
            _log.error("key_not_available path=%r", scope["path"], exc_info=error)
        self.counts.errors["store"] += 1
        await respond(app, scope, send, 503, "The key's state is unavailable.")
