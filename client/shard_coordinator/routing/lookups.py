"""Combines concurrent lookups of new keys, because a request costs more than creating a shard."""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import islice
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.contexts import shared_context
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection, decoded_answer, error_of_problem
from shard_coordinator.wire.protocol import OwnerAnswer

_log: Final = logging.getLogger("shard_coordinator.router")

KEYS_MAX: Final = 128  # the API's limit
_TIMEOUT_S: Final = 1.0
PAUSE_S: Final = 5.0  # without batches, after one has failed.

_Pending = asyncio.Future[OwnerAnswer | None]


class LookupBatcher:
    """Sends one batch at a time. A key that it leaves without an owner gets its own request."""

    def __init__(self, connection: Connection, namespace: str, clock: Callable[[], float]) -> None:
        self._connection: Final = connection
        self._namespace: Final = namespace
        self._clock: Final = clock
        self._queued: Final[dict[_Pending, str]] = {}
        self._task: asyncio.Task[None] | None = None
        self._in_progress = 0
        self._paused_until = -math.inf

    async def look_up(
        self, key: str, alone: Callable[[], Awaitable[OwnerAnswer]], deadline: float
    ) -> OwnerAnswer:
        """Join a batch if other lookups are in progress. `alone` has the retries and the errors."""
        self._in_progress += 1
        try:
            now = self._clock()
            is_shared = self._in_progress > 1 and now >= self._paused_until
            owner = await self._join(key, (deadline - now) / 2) if is_shared else None
            return owner or await alone()
        finally:
            self._in_progress -= 1

    async def look_up_many(
        self, keys: list[str], timeout_s: float
    ) -> dict[str, OwnerAnswer | errors.ShardCoordinatorError]:
        """Send one batch, with retries. Return the owner or the error of each key that it names."""
        call = replace(calls.owners(self._namespace, keys), is_optional=True)
        response = await self._connection.fetch(call, timeout_s=timeout_s)
        body = decoded_answer(call, response)
        missing = {one.key: error_of_problem(one, one.status, response) for one in body.missing}
        return missing | {owner.key: owner for owner in body.owners}

    async def close(self) -> None:
        """Cancel the batch in progress."""
        if self._task is not None:
            await cancel_tasks([self._task])

    async def _join(self, key: str, timeout_s: float) -> OwnerAnswer | None:
        loop = asyncio.get_running_loop()
        pending: _Pending = loop.create_future()
        self._queued[pending] = key
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._run(), context=shared_context())
        timer = loop.call_later(min(timeout_s, 2 * _TIMEOUT_S), _resolve, pending, None)
        try:
            return await pending
        finally:
            timer.cancel()
            self._queued.pop(pending, None)

    async def _run(self) -> None:
        while batch := dict(islice(self._queued.items(), KEYS_MAX)):
            owners = await self._request([*dict.fromkeys(batch.values())])
            for pending, key in batch.items():
                self._queued.pop(pending, None)
                _resolve(pending, owners.get(key))

    async def _request(self, keys: list[str]) -> dict[str, OwnerAnswer]:
        if self._clock() < self._paused_until:
            return {}
        call = calls.owners(self._namespace, keys)
        try:
            response = await self._connection.once(call, timeout_s=_TIMEOUT_S)
            return {owner.key: owner for owner in decoded_answer(call, response).owners}
        except errors.ShardCoordinatorError as error:
            _log.debug("lookup_batch_failed namespace=%s error=%s", self._namespace, error)
            if not isinstance(error, errors.Invalid):  # which concerns only one caller's key
                self._paused_until = self._clock() + PAUSE_S
            return {}


def _resolve(pending: _Pending, owner: OwnerAnswer | None) -> None:
    if not pending.done():
        pending.set_result(owner)
