"""Gives the function of `Jobs.wake_in` a key's stored value, which may not be in memory."""

import asyncio
import logging
from typing import Any, Final

from shard_coordinator._support.contexts import executor_context
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi.rejection import Reject, as_rejection, is_unknown_key, wake_answer_for
from shard_coordinator.executor.shards.wakes import WakeAnswer
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored import Stored
from shard_coordinator.stored.stores import own_value, use_for_job
from shard_coordinator.stored.values import StoredValue

_log: Final = logging.getLogger("shard_coordinator.asgi")

_LOG_S: Final = 60.0


class WakeStates:
    """The values of the shards that each serve one key.

    The store drops an unused value before its shard ends. A dropped value stays readable while any
    code has it, so this class keeps the last one. Only a key that nothing has loaded needs a load.
    """

    def __init__(self, stored: Stored[Any]) -> None:
        self._stored: Final = stored
        self._kept: Final[dict[Shard, StoredValue[Any]]] = {}
        self._loads: Final[dict[Shard, asyncio.Task[Reject | None]]] = {}
        self._error_log: Final = LogThrottle(_LOG_S)

    def keep(self, shard: Shard, value: StoredValue[Any]) -> None:
        """Note the value that a request or a job has got."""
        self._kept[shard] = value
        if (load := self._loads.get(shard)) is not None and load.done():
            del self._loads[shard]

    def forget(self, shard: Shard) -> None:
        """Let go of a shard that stops."""
        self._kept.pop(shard, None)
        if (load := self._loads.pop(shard, None)) is not None:
            load.cancel()

    def value(self, shard: Shard) -> object:
        """Return the shard's value. Raises `WakeAnswer` if it has none, or none yet."""
        if (found := own_value(self._stored, shard)) is not None:
            return found[0]
        load = self._loads.get(shard)
        if load is not None and load.done() and not load.cancelled() and load.result():
            raise wake_answer_for(shard, load.result())
        if load is None or load.done():
            self._loads[shard] = asyncio.create_task(self._load(shard), context=executor_context())
        raise WakeAnswer(0.0)

    async def _load(self, shard: Shard) -> Reject | None:
        """Return the rejection if the key does not exist."""
        try:
            async with use_for_job(self._stored, shard) as value:
                self.keep(shard, value)
        except Exception as error:  # noqa: BLE001 - user code; the shard stays, and asks again
            if is_unknown_key(rejection := as_rejection(error)):
                return rejection
            if self._error_log.allows(shard.activity.clock()):
                _log.warning("wake_in_failed shard=%r error=%r", shard.key, error)
        return None
