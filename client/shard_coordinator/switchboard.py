"""Request dispatch for a process that is both an executor and a router."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, TypeVar

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.keys import Key, key_text
from shard_coordinator.executor.executor import Executor
from shard_coordinator.lease import LeaseState
from shard_coordinator.router import Router
from shard_coordinator.shard import Shard
from shard_coordinator.table import Owner

T = TypeVar("T")

CALL_TIMEOUT_S: Final = 10.0  # failover takes about one lease, 10 s by default
# Backoff while a shard is moving. A move leaves it unserved for about 20 ms.
_RETRY_S: Final = 0.01
_RETRY_MAX_S: Final = 0.25


class Switchboard:
    """Handles a request locally if this process owns the shard, and otherwise forwards it.

        switchboard = Switchboard(executor, router)
        match switchboard.find("orders"):
            case Shard() as shard: ...  # owned by this process
            case Owner() as owner: ...  # forward to owner.address
            case None: ...  # no known owner

    The executor and router must share a namespace, and the caller must enter both.
    """

    def __init__(
        self,
        executor: Executor,
        router: Router,
        *,
        clock: Callable[[], float] = lease_now_s,
    ) -> None:
        self._executor: Final = executor
        self._router: Final = router
        self._clock: Final = clock

    def find(self, key: Key) -> Shard | Owner | None:
        """Return the handle of a locally owned shard, otherwise its remote owner or None."""
        shard = self._executor.owned(key)
        if shard is not None:
            return shard
        owner = self._router.owner(key)
        # If the table names this executor, the shard has not started yet or has already stopped.
        return None if owner is None or owner.executor == self._executor.name else owner

    async def owned(self, key: Key, *, timeout_s: float = 0.0) -> Shard:
        """Return a local shard's handle, waiting if the shard is moving to this executor.

        Use this for forwarded requests, which must not be forwarded again. Raises `Misdirected` on
        timeout, or immediately if the table routes the shard to another executor.
        """
        key = key_text(key)
        deadline, delay_s = self._clock() + timeout_s, _RETRY_S
        while (shard := self._executor.owned(key)) is None:
            if self._clock() >= deadline or not self._is_arriving(key):
                raise errors.Misdirected(f"shard {key!r} is not owned by {self._executor.name!r}")
            await asyncio.sleep(min(delay_s, max(0.0, deadline - self._clock())))
            delay_s = min(delay_s * 2, _RETRY_MAX_S)
        return shard

    def _is_arriving(self, key: str) -> bool:
        owner, name = self._router.owner(key), self._executor.name
        if owner is None:
            return True  # the sender's table may be newer
        return (owner.moving_to or owner.executor) == name

    async def call(
        self,
        key: Key,
        here: Callable[[Shard], Awaitable[T]],
        there: Callable[[Owner], Awaitable[T]],
        *,
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> T:
        """Return `await here(shard)` for a local shard, otherwise `await there(owner)`.

        If `there` raises `Misdirected`, the request is retried with the next owner until
        `timeout_s` passes, and then `TimedOut` is raised. Other errors propagate. In an open
        namespace, an unknown shard is created.
        """
        key = key_text(key)
        deadline, delay_s = self._clock() + timeout_s, _RETRY_S
        rejected_by: Owner | None = None
        while True:
            shard = self._executor.owned(key)
            if shard is not None:
                return await here(shard)
            owner = await self._target(key, rejected_by, deadline - self._clock())
            is_new_target = owner is not None and (rejected_by is None or owner != rejected_by)
            rejection = None
            if owner is not None:
                try:
                    return await there(owner)
                except errors.Misdirected as error:
                    rejected_by, rejection = owner, error
            if self._clock() >= deadline:
                cause = self._explain_timeout(owner, rejection)
                raise errors.TimedOut(
                    f"shard {key!r} was not served within {timeout_s:g} s: {cause}"
                ) from rejection
            if not is_new_target:  # wait for the move to progress
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, _RETRY_MAX_S)

    def _explain_timeout(self, owner: Owner | None, rejection: Exception | None) -> str:
        if owner is None:
            cause = f"it is assigned to this executor ({self._executor.name!r}) but is not running"
        else:
            cause = (
                f"its owner {owner.executor!r} at {owner.address!r} is unreachable or rejected"
                f" the request ({rejection})"
            )
        # Heartbeats notice a silent outage long before the router's long poll times out.
        if self._router.is_stale or self._executor.lease_state is not LeaseState.CONNECTED:
            return f"the coordinator is unreachable or returning errors, and {cause}"
        return cause

    async def _target(
        self, key: str, rejected_by: Owner | None, remaining_s: float
    ) -> Owner | None:
        """Return the executor to forward to, or None if it is this one."""
        if rejected_by is None:
            owner = self._router.owner(key)
        else:
            owner = await self._router.misdirected(key, rejected_by.epoch)
        if owner is None:
            owner = await self._router.lookup(key, timeout_s=max(remaining_s, _RETRY_S))
        if rejected_by is not None and owner.executor == rejected_by.executor and owner.moving_to:
            owner = replace(
                owner,
                executor=owner.moving_to,
                address=owner.moving_to_address,
                moving_to=None,
                moving_to_address="",
            )
        return None if owner.executor == self._executor.name else owner
