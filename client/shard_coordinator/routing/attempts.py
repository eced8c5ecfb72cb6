"""The retries of a request: where its next attempt goes, and how long it waits before that.

`Router`, `Switchboard` and the middleware all retry with `Attempts`, which follows one key. A batch
has one for each rejected key. The keys that were rejected together share a `wait_to_retry`, because
a dead owner would otherwise cost a task and a timer for each of its keys.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from shard_coordinator import errors
from shard_coordinator._support.waiters import Waiters, wait_for_any_change
from shard_coordinator.network import proxies
from shard_coordinator.ownership.requests import Request, takes_requests
from shard_coordinator.ownership.senders import call_handler
from shard_coordinator.ownership.work import is_temporary_refusal, note_step
from shard_coordinator.routing.table import Owner, RoutingTable

if TYPE_CHECKING:  # a process that only routes need not load what a shard needs
    from shard_coordinator.ownership.shard import Shard

CALL_TIMEOUT_S: Final = 30.0  # enough for a failover, which takes a lease and then a start
# Backoff for what sends no notification, such as a regained lease or an owner that is back.
RETRY_S: Final = 0.01
RETRY_MAX_S: Final = 0.25
# A call repeats its lookup in an outage only for this long. In a long outage, the calls for new
# keys would otherwise hold every worker of a server, and known keys would wait behind them.
SHORT_OUTAGE_S: Final = 5.0

type LookupResults = dict[str, Owner | errors.ShardCoordinatorError]


class OwnerSource(Protocol):
    """The public part of a `Router` that retries use."""

    @property
    def is_stale(self) -> bool:
        """Whether the table may be outdated."""

    def owner(self, key: str) -> Owner | None:
        """Return the owner from the table."""

    async def lookup(self, key: str, *, timeout_s: float) -> Owner:
        """Request the owner from the coordinator."""


class LocalExecutor(Protocol):
    """The executor in the sender's own process."""

    @property
    def name(self) -> str:
        """Its name."""

    @property
    def starts(self) -> Waiters:
        """Woken when their shard has started."""

    @property
    def is_in_outage(self) -> bool:
        """Whether its heartbeats fail."""

    def owned(self, key: str) -> Shard | None:
        """Return the shard if it takes requests."""

    def is_same(self, owner: Owner) -> bool:
        """Whether the owner is this executor, and not a replacement that has its name."""

    def as_owner(self, shard: Shard) -> Owner:
        """Describe this executor as the owner of a shard, which the table may not know yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Routes:
    """What a process knows of where shards run."""

    router: OwnerSource
    table: RoutingTable
    changes: Waiters
    """Woken when the table's entry of their key changes."""
    refresh: Callable[[str, int], Awaitable[None]]
    """Waits for a refresh, unless the table has a new target for a key rejected at an epoch."""
    look_up_many: Callable[[list[str], float], Awaitable[LookupResults]]
    """Looks up valid keys within a timeout, and raises no error of the kit."""
    create: Callable[[list[str]], None]
    """Begins to create the shards of keys that were routed by hashing, and does not wait."""
    outage_s: Callable[[], float]
    """For how long the router's polls have failed."""
    clock: Callable[[], float]
    local: LocalExecutor | None = None

    def local_shard(self, key: str) -> Shard | None:
        """Return the shard if it takes requests in this process."""
        return None if self.local is None else self.local.owned(key)

    def is_local(self, owner: Owner) -> bool:
        """Whether the owner is this process."""
        return self.local is not None and self.local.is_same(owner)

    async def wait_for_change(self, keys: Sequence[str], timeout_s: float) -> None:
        """Wait until one of the shards starts here, its route changes, or the time is up."""
        sources = [self.changes] if self.local is None else [self.changes, self.local.starts]
        await wait_for_any_change(keys, sources, timeout_s)

    def timeout_error(self, key: str, timeout_s: float, cause: str) -> errors.TimedOut:
        """Return the error for a request that no owner has taken."""
        # Heartbeats notice a silent outage long before the router's long poll times out.
        if self.router.is_stale or (self.local is not None and self.local.is_in_outage):
            cause = f"the coordinator is unreachable or returning errors, and {cause}"
        return errors.TimedOut(f"shard {key!r} was not served within {timeout_s:g} s: {cause}")


class Attempts:
    """Chooses the target of each attempt at one key."""

    def __init__(self, routes: Routes, key: str, timeout_s: float) -> None:
        self.key: Final = key
        self.delay_s = RETRY_S
        self._routes: Final = routes
        self._timeout_s: Final = timeout_s
        self._deadline: Final = routes.clock() + timeout_s
        self._expected_until = -math.inf  # a lookup named this executor, so it is not repeated
        self._rejected_by: Final[list[Owner]] = []
        self._rejection: errors.Misdirected | None = None

    async def run[T](
        self, here: Callable[[Shard], Awaitable[T]] | None, there: Callable[[Owner], Awaitable[T]]
    ) -> T:
        """Make attempts until one is not rejected. `here` is None without a local executor."""
        target = self._routes.local_shard(self.key) or await self._next()
        while True:
            try:
                if isinstance(target, Owner):
                    return _as_step(await there(target))
                if here is not None:
                    return await call_handler(target, here)
            except errors.Misdirected as error:
                self.reject(self._rejecting_owner(target, error), error)
            arrived = self._routes.local_shard(self.key) if isinstance(target, Owner) else None
            target = arrived or await self._next()

    def run_in_thread[T](
        self,
        on_loop: Callable[[Coroutine[Any, Any, Shard | Owner]], Shard | Owner],
        here: Callable[[Shard], T] | None,
        there: Callable[[Owner], T],
    ) -> T:
        """Like `run`, in the calling thread. A first attempt at a known owner needs no loop."""
        target: Shard | Owner | None = self._routes.local_shard(self.key)
        if target is None:
            owner = self._routes.router.owner(self.key)
            if owner is None or self._routes.is_local(owner):
                target = on_loop(self._next())
            else:
                target = owner
        while True:
            try:
                if isinstance(target, Owner):
                    return _as_step(there(target))
                if here is not None:
                    with Request(target) as request:
                        request.require_admitted()
                        return request.returning(here(target))
            except errors.Misdirected as error:
                self.reject(self._rejecting_owner(target, error), error)
            target = on_loop(self._next())

    def _rejecting_owner(self, target: Shard | Owner, error: errors.Misdirected) -> Owner:
        """Raises the error if the local shard still takes requests, unless that error is temporary.

        It is then about something else, such as a second key. To call `here` again would repeat
        what it has done until the timeout.
        """
        if isinstance(target, Owner):
            return target
        if not is_temporary_refusal(error) and takes_requests(target):
            raise error
        return cast("LocalExecutor", self._routes.local).as_owner(target)

    def reject(self, owner: Owner, error: errors.Misdirected) -> None:
        """Record that the owner did not take the request."""
        self._rejected_by.append(owner)
        del self._rejected_by[:-3]  # enough to notice alternation between both ends of a handoff
        self._rejection = error

    @property
    def was_hashed(self) -> bool:
        """Whether the last owner came from a fallback fleet, so that the shard may not exist."""
        return self._rejected_by[-1].epoch == 0

    @property
    def needs_backoff(self) -> bool:
        """Whether the last owner has rejected it before, and the shard has not moved since."""
        last, owner = self._rejected_by[-1], self._routes.router.owner(self.key)
        has_moved = owner is not None and owner.epoch > last.epoch
        return not has_moved and last in self._rejected_by[:-1]

    @property
    def needs_refresh(self) -> bool:
        """Whether neither this process nor the table has a new target after the last rejection."""
        owner = self._routes.router.owner(self.key)
        if has_new_target(owner, self._rejected_by[-1].epoch):
            return False
        return self._routes.local_shard(self.key) is None

    async def wait_for_refresh(self) -> None:
        """Wait only briefly, because the outdated table may be that of the rejecting executor."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self.delay_s):
                await self._routes.refresh(self.key, self._rejected_by[-1].epoch)

    def target(self, owner: Owner) -> Owner:
        """Return the owner, or the target of its handoff if the owner was the last to reject."""
        if not owner.moving_to or owner.executor != self._rejected_by[-1].executor:
            return owner
        return replace(
            owner,
            executor=owner.moving_to,
            address=owner.moving_to_address,
            moving_to=None,
            moving_to_address="",
        )

    def rejection_error(self) -> errors.TimedOut:
        """Return the error for a deadline that has passed after a rejection."""
        owner = self._rejected_by[-1]
        return self._timeout_error(
            f"its owner {owner.executor!r} at {owner.address!r} is unreachable or rejected"
            f" the request ({self._rejection})"
        )

    def _timeout_error(self, cause: str) -> errors.TimedOut:
        error = self._routes.timeout_error(self.key, self._timeout_s, cause)
        error.__cause__ = self._rejection
        return error

    async def _next(self) -> Shard | Owner:
        """Return the local shard or the executor to try. Raises `TimedOut` or a lookup's error."""
        routes, was_rejected = self._routes, bool(self._rejected_by)
        if was_rejected:
            if routes.clock() >= self._deadline:
                raise self.rejection_error()
            is_local_again = routes.is_local(self._rejected_by[-1]) and self.needs_backoff
            if is_local_again or routes.local_shard(self.key) is None:
                await wait_to_retry(routes, [self])
        while (shard := routes.local_shard(self.key)) is None:
            owner = routes.router.owner(self.key) or await self._look_up()
            if owner is not None and was_rejected:
                owner = self.target(owner)
            if owner is not None and not routes.is_local(owner):
                return owner
            if owner is not None and owner.epoch == 0:  # a fallback fleet has named this executor
                routes.create([self.key])
            if routes.local is not None and routes.clock() >= self._deadline:
                raise self._timeout_error(
                    f"it is assigned to this executor ({routes.local.name!r}) but is not running"
                )
            if routes.local_shard(self.key) is None:  # it may have started during a lookup
                await _back_off(routes, [self])
            was_rejected = False  # an owner that waits for work serves again after a pause
        return shard

    async def _look_up(self) -> Owner | None:
        """Return None if a lookup has just named this executor."""
        routes = self._routes
        if routes.clock() < self._expected_until:
            return None
        owner = await self._look_up_through_outage()
        if routes.is_local(owner):
            self._expected_until = routes.clock() + RETRY_MAX_S
        return owner

    async def _look_up_through_outage(self) -> Owner:
        """Repeat a failed lookup. Its own retries share a small budget with all other calls."""
        routes, give_up_at = self._routes, self._deadline
        while True:
            timeout_s = max(self._deadline - routes.clock(), RETRY_S)
            try:
                return await routes.router.lookup(self.key, timeout_s=timeout_s)
            except errors.ShardCoordinatorError as error:
                now = routes.clock()
                # A new namespace waits before it assigns shards. That is no outage, and without a
                # table there are no known keys whose calls could wait behind this one.
                if not (isinstance(error, errors.Recovering) and routes.table.cursor is None):
                    give_up_at = min(give_up_at, now - routes.outage_s() + SHORT_OUTAGE_S)
                wait_s = max(error.retry_after_s or 0.0, RETRY_MAX_S)
                if not _is_outage(error) or now + wait_s >= give_up_at:
                    raise
            await routes.wait_for_change([self.key], wait_s)
            if (owner := routes.router.owner(self.key)) is not None:
                return owner


def _is_outage(error: errors.ShardCoordinatorError) -> bool:
    """Whether a lookup has failed for lack of a working coordinator, and was not answered."""
    is_answer = isinstance(error, errors.Unassigned) or error.reason == "quota_exceeded"
    return proxies.is_transient(error) and not is_answer


async def wait_to_retry(routes: Routes, rejected: Sequence[Attempts]) -> None:
    """Wait until another attempt at one of the rejected keys is worth making."""
    if hashed := [attempts.key for attempts in rejected if attempts.was_hashed]:
        routes.create(hashed)
    if any(attempts.needs_backoff for attempts in rejected):
        await _back_off(routes, rejected)
    if all(attempts.needs_refresh for attempts in rejected):
        await rejected[0].wait_for_refresh()  # which brings the changes of all keys


async def _back_off(routes: Routes, group: Sequence[Attempts]) -> None:
    """Wait for a change. The delay grows by the time waited, so it doubles if none comes."""
    began_at, keys = routes.clock(), [attempts.key for attempts in group]
    await routes.wait_for_change(keys, min(attempts.delay_s for attempts in group))
    waited_s = routes.clock() - began_at
    for attempts in group:
        attempts.delay_s = min(attempts.delay_s + waited_s, RETRY_MAX_S)


def has_new_target(owner: Owner | None, rejected_epoch: int) -> bool:
    """Whether the entry offers a new target after a rejection at `rejected_epoch`."""
    return owner is not None and (owner.epoch > rejected_epoch or owner.moving_to is not None)


def _as_step[T](result: T) -> T:
    """Keep a request that has sent another one from being repeated."""
    note_step()
    return result
