"""Request dispatch for a process that is both an executor and a router."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator._support.waiters import wait_for_change
from shard_coordinator.executor.executor import Executor
from shard_coordinator.executor.lifecycle import Phase
from shard_coordinator.ownership.activity import Block
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.router import Router
from shard_coordinator.routing.table import Owner

CALL_TIMEOUT_S: Final = 10.0  # failover takes about one lease, 10 s by default
# Backoff for what sends no notification, such as a regained lease or an owner that is back.
_RETRY_S: Final = 0.01
_RETRY_MAX_S: Final = 0.25


class Switchboard:
    """Handles a request locally if this process owns the shard, and otherwise forwards it.

        switchboard = Switchboard(executor, router)
        match switchboard.find("orders"):
            case Shard() as shard: ...  # owned by this process
            case Owner() as owner: ...  # forward to owner.address
            case None: ...  # no known owner

    The executor and router must share a namespace, and the caller must enter both. Every local
    shard that a method returns or serves counts as used.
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
            shard.touch()
            return shard
        owner = self._router.owner(key)
        # If the table names this executor, the shard has not started yet or has already stopped.
        return None if owner is None or _is_same(self._executor, owner) else owner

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
            wait_s = min(delay_s, max(0.0, deadline - self._clock()))
            await wait_for_shard(self._executor, self._router, key, wait_s)
            delay_s = min(delay_s * 2, _RETRY_MAX_S)
        shard.touch()
        return shard

    def _is_arriving(self, key: str) -> bool:
        owner, name = self._router.owner(key), self._executor.name
        if owner is None:
            return True  # the sender's table may be newer
        return (owner.moving_to or owner.executor) == name

    async def call[T](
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

        `here` counts as running work. A long poll should return the shard, and wait afterwards.
        """
        key = key_text(key)
        attempts = Attempts(self._executor, self._router, key, timeout_s, self._clock)
        while True:
            target = self._executor.owned(key) or await attempts.next()
            if isinstance(target, Shard):
                with Block(target.activity, "a request"):
                    return await here(target)
            try:
                return await there(target)
            except errors.Misdirected as error:
                attempts.reject(target, error)

    @asynccontextmanager
    async def serving(self, key: str, *, timeout_s: float = 0.0) -> AsyncIterator[Shard]:
        """Like `owned`, and count the block as a request in progress, as `call` does for `here`."""
        shard = await self.owned(key, timeout_s=timeout_s)
        with Block(shard.activity, "a request"):
            yield shard

    async def finish_requests(self, shard: Shard) -> bool:
        """Wait for a stopping shard's requests. Return False if its lease ends first."""
        while shard.activity.requests():
            if shard.lease_left_s <= 0.0:
                return False
            await shard.activity.wait_until_unused(_RETRY_S)
        return True


def _has_left(executor: Executor) -> bool:
    return executor._lifecycle.phase is Phase.LEFT  # noqa: SLF001 - internal to the kit


def _is_same(executor: Executor, owner: Owner) -> bool:
    """Whether the owner is this executor, and not a replacement that has its name."""
    if owner.executor != executor.name:
        return False
    return not _has_left(executor) or owner.address == executor._profile.address  # noqa: SLF001


async def wait_for_shard(
    executor: Executor | None, router: Router, key: str, timeout_s: float
) -> None:
    """Wait until the shard starts in this process, its route changes, or the time is up."""
    sources = [router._changes]  # noqa: SLF001 - internal to the kit
    if executor is not None:
        sources.append(executor._components.runner.starts)  # noqa: SLF001
    await wait_for_change(key, sources, timeout_s)


class Attempts:
    """Chooses the target of each attempt at one request, for both kinds of `Switchboard`."""

    def __init__(
        self,
        executor: Executor,
        router: Router,
        key: str,
        timeout_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._executor: Final = executor
        self._router: Final = router
        self._key: Final = key
        self._timeout_s: Final = timeout_s
        self._clock: Final = clock
        self._deadline: Final = clock() + timeout_s
        self._delay_s = _RETRY_S
        self._expected_until = -math.inf  # a lookup named this executor, so it is not repeated
        self._rejected_by: Final[list[Owner]] = []
        self._rejection: errors.Misdirected | None = None

    def reject(self, owner: Owner, error: errors.Misdirected) -> None:
        """Record that the owner did not take the request."""
        self._rejected_by.append(owner)
        del self._rejected_by[:-3]  # enough to notice alternation between both ends of a handoff
        self._rejection = error

    async def next(self) -> Shard | Owner:
        """Return the local shard or the executor to try. Raises `TimedOut` or a lookup's error."""
        last = self._rejected_by[-1] if self._rejected_by else None
        if last is not None:
            self._check_deadline(last)
            if last in self._rejected_by[:-1] and not self._has_moved(last):
                await self._back_off()
        while (shard := self._executor.owned(self._key)) is None:
            owner = await self._target(self._key, last, self._deadline - self._clock())
            if owner is not None:
                return owner
            self._check_deadline(None)
            await self._back_off()
            last = None  # an owner that waits for work serves again after a pause
        return shard

    def _has_moved(self, rejected_by: Owner) -> bool:
        """Whether the change that a backoff waits for arrived during the last attempt."""
        owner = self._router.owner(self._key)
        return owner is not None and owner.epoch > rejected_by.epoch

    async def _back_off(self) -> None:
        """Wait for a change. The delay grows by the time waited, so it doubles if none comes."""
        began_at = self._clock()
        if self._executor.owned(self._key) is None:  # it may have started during a lookup
            await wait_for_shard(self._executor, self._router, self._key, self._delay_s)
        self._delay_s = min(self._delay_s + (self._clock() - began_at), _RETRY_MAX_S)

    def _check_deadline(self, owner: Owner | None) -> None:
        if self._clock() >= self._deadline:
            cause = self._explain_timeout(owner, self._rejection)
            raise errors.TimedOut(
                f"shard {self._key!r} was not served within {self._timeout_s:g} s: {cause}"
            ) from self._rejection

    def _explain_timeout(self, owner: Owner | None, rejection: Exception | None) -> str:
        if owner is None:
            cause = f"it is assigned to this executor ({self._executor.name!r}) but is not running"
        else:
            cause = (
                f"its owner {owner.executor!r} at {owner.address!r} is unreachable or rejected"
                f" the request ({rejection})"
            )
        # Heartbeats notice a silent outage long before the router's long poll times out.
        has_lease = self._executor.lease_state is LeaseState.CONNECTED
        if self._router.is_stale or not (has_lease or _has_left(self._executor)):
            return f"the coordinator is unreachable or returning errors, and {cause}"
        return cause

    async def _target(
        self, key: str, rejected_by: Owner | None, remaining_s: float
    ) -> Owner | None:
        """Return the executor to forward to, or None if it is this one."""
        known = self._router.owner(key)
        is_moving = known is not None and known.moving_to is not None  # then `next` backs off
        if rejected_by is not None and not is_moving:
            # The wait is short, because the outdated table may be that of the rejecting executor.
            with suppress(TimeoutError):
                async with asyncio.timeout(self._delay_s):
                    await self._router.misdirected(key, rejected_by.epoch)
        if (owner := self._router.owner(key)) is None:
            if self._clock() < self._expected_until:
                return None
            owner = await self._router.lookup(key, timeout_s=max(remaining_s, _RETRY_S))
            if _is_same(self._executor, owner):
                self._expected_until = self._clock() + _RETRY_MAX_S
        if rejected_by is not None and owner.executor == rejected_by.executor and owner.moving_to:
            owner = replace(
                owner,
                executor=owner.moving_to,
                address=owner.moving_to_address,
                moving_to=None,
                moving_to_address="",
            )
        return None if _is_same(self._executor, owner) else owner
