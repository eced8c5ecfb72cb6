"""Request dispatch for a process that is both an executor and a router."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.parsing.keys import Key, key_text
from shard_coordinator._support.waiters import Waiters, wait_for_change
from shard_coordinator.executor.executor import Executor
from shard_coordinator.executor.lifecycle import Phase
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.requests import Request
from shard_coordinator.ownership.senders import call_batch_handlers
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.ownership.work import refusal
from shard_coordinator.routing.attempts import CALL_TIMEOUT_S, RETRY_S, Attempts
from shard_coordinator.routing.batches import BATCH_SIZE, BatchCall, BatchResult
from shard_coordinator.routing.receipts import Taken, wait_until_owned
from shard_coordinator.routing.router import Router
from shard_coordinator.routing.table import Owner

REQUEST_TIMEOUT_S: Final = 10.0  # failover takes about one lease, 10 s by default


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
        routes = router._routes  # noqa: SLF001 - internal to the kit
        self._routes: Final = replace(routes, local=_LocalExecutor(executor), clock=clock)

    def find(self, key: Key) -> Shard | Owner | None:
        """Return the handle of a locally owned shard, otherwise its remote owner or None."""
        shard = self._executor.owned(key)
        if shard is not None:
            shard.touch()
            return shard
        owner = self._router.owner(key)
        # If the table names this executor, the shard has not started yet or has already stopped.
        return None if owner is None or self._routes.is_local(owner) else owner

    async def owned(self, key: Key, *, timeout_s: float = 0.0) -> Shard:
        """Return a local shard's handle, waiting if the shard is moving to this executor.

        Use this for forwarded requests, which must not be forwarded again. Raises `Misdirected` on
        timeout, or immediately if the table routes the shard to another executor.
        """
        key = key_text(key)
        shard = self._executor.owned(key) or await wait_until_owned(
            partial(self._executor.owned, key),
            partial(self._is_arriving, key),
            partial(self._routes.wait_for_change, [key]),
            self._clock() + timeout_s,
            self._clock,
        )
        if shard is None:
            raise refusal(f"shard {key!r} is not owned by {self._executor.name!r}")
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
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> T:
        """Return `await here(shard)` for a local shard, otherwise `await there(owner)`.

        If either raises `Misdirected`, the request is retried with the next owner until `timeout_s`
        passes, and then `TimedOut` is raised. Other errors propagate. In an open namespace, an
        unknown shard is created. If the kit refuses a step of `here` after an earlier one has
        succeeded, the error is `OutcomeUnknown`. While its own shard takes requests, a
        `Misdirected` from `here` propagates, unless a store has deleted or lost the key's value.

        `here` counts as running work. A long poll should return the shard, and wait afterwards.
        """
        return await Attempts(self._routes, key_text(key), timeout_s).run(here, there)

    async def call_many[K: Key, V](
        self,
        items: Mapping[K, V],
        here: Callable[[Shard, V], Awaitable[object]],
        there: Callable[[str, dict[str, V]], Awaitable[Taken]],
        *,
        timeout_s: float = CALL_TIMEOUT_S,
        batch_size: int = BATCH_SIZE,
    ) -> BatchResult[K]:
        """Like `Router.call_many` with `there`, but `Executor.receive` gives local keys to `here`.

        The process that gets a batch from `there` passes it to its own `Executor.receive`. Local
        handlers are cancelled with the caller. If the stop of the caller's shard does that, they go
        on, though only for `timeout_s`.
        """

        async def receive(batch: dict[str, V]) -> Taken:
            async with asyncio.timeout(timeout_s):
                return await self._executor.receive(batch, here)

        def send(address: str | None, batch: dict[str, V]) -> Awaitable[Taken]:
            if address is not None:
                return there(address, batch)
            shards = map(self._routes.local_shard, batch)
            return call_batch_handlers(shards, partial(receive, batch))

        call = BatchCall(self._routes, items, send, timeout_s=timeout_s, batch_size=batch_size)
        return await call.run()

    @asynccontextmanager
    async def serving(self, key: str, *, timeout_s: float = 0.0) -> AsyncIterator[Shard]:
        """Like `owned`, and count the block as a request in progress, as `call` does for `here`."""
        shard = await self.owned(key, timeout_s=timeout_s)
        with Request(shard):
            yield shard

    async def finish_requests(self, shard: Shard) -> bool:
        """Wait for a stopping shard's requests. Return False if its lease ends first."""
        while shard.activity.requests():
            if shard.lease_left_s <= 0.0:
                return False
            await shard.activity.wait_until_unused(RETRY_S)
        return True


class _LocalExecutor:
    """The view of this process's executor that retries have."""

    def __init__(self, executor: Executor) -> None:
        self._executor: Final = executor

    @property
    def name(self) -> str:
        return self._executor.name

    @property
    def starts(self) -> Waiters:
        return self._executor._components.runner.starts  # noqa: SLF001 - internal to the kit

    @property
    def is_in_outage(self) -> bool:
        return self._executor.lease_state is not LeaseState.CONNECTED and not self._has_left

    @property
    def _has_left(self) -> bool:
        return self._executor._lifecycle.phase is Phase.LEFT  # noqa: SLF001

    @property
    def _address(self) -> str:
        return self._executor._profile.address  # noqa: SLF001

    def owned(self, key: str) -> Shard | None:
        return self._executor._components.runner.lookups.admitting_caller(key)  # noqa: SLF001

    def is_same(self, owner: Owner) -> bool:
        if owner.executor != self._executor.name:
            return False
        return not self._has_left or owner.address == self._address

    def as_owner(self, shard: Shard) -> Owner:
        return Owner(shard.key, self.name, shard.epoch, self._address)


async def wait_for_shard(
    executor: Executor | None, router: Router, key: str, timeout_s: float
) -> None:
    """Wait until the shard starts in this process, its route changes, or the time is up."""
    sources = [router._changes]  # noqa: SLF001 - internal to the kit
    if executor is not None:
        sources.append(executor._components.runner.starts)  # noqa: SLF001
    await wait_for_change(key, sources, timeout_s)
