"""A client of the executors in http_executor.py: calls a shard's owner, and follows handoffs.

The tests of rolling restarts send this traffic to see whether a service's users would notice.

Each call names the lowest epoch at which it may be served. After a rejection, the caller looks for
an owner with a higher epoch, or goes to the target of the handoff in progress.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import aiohttp

from shard_coordinator import Owner, Router
from shard_coordinator._support.clock import lease_now_s
from tests.system.http_executor import MISDIRECTED

TRIES_MAX: Final = 20
RETRY_S: Final = 0.05
"""The retry delay for a shard that has no owner."""
CALL_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Call:
    """One call, including retries. Times use the clock that all processes share."""

    key: str
    began_at: float
    ended_at: float
    executor: str
    """The executor that served the call, or "" if it failed."""
    epoch: int
    attempts: int
    """One, plus one per rejection."""
    error: str = ""
    """Why the last attempt failed, or empty if the call was served."""


class Destination(NamedTuple):
    executor: str
    address: str
    min_epoch: int


def next_destination(owner: Owner | None, rejected_epoch: int) -> Destination | None:
    """Return where to send the next attempt, or None if the caller must wait for a new owner.

    `rejected_epoch` is the epoch of the last rejected attempt, or 0 to try any owner.
    """
    if owner is None:
        return None
    if owner.epoch > rejected_epoch:
        return Destination(owner.executor, owner.address, owner.epoch)
    # The owner has released the shard. The handoff's target will get a higher epoch.
    if owner.moving_to is not None:
        return Destination(owner.moving_to, owner.moving_to_address, owner.epoch + 1)
    return None


class Caller:
    """Calls shards using a router's table."""

    def __init__(self, router: Router, session: aiohttp.ClientSession) -> None:
        self._router = router
        self._session = session

    async def call(self, key: str) -> Call:
        """Call a shard. A failure is returned in `error`.

        `Router.misdirected` reports a rejection to the router, and returns the owner to try next.
        """
        began_at = lease_now_s()
        attempts, min_epoch, error = 0, 0, "no owner"
        destination = next_destination(self._router.owner(key), rejected_epoch=0)
        for _ in range(TRIES_MAX):
            if destination is None:
                await asyncio.sleep(RETRY_S)
                # After waiting, try whichever owner the router knows, even the same one.
                owner = await self._router.misdirected(key, min_epoch)
                destination = next_destination(owner, rejected_epoch=0)
                continue
            executor, address, min_epoch = destination
            attempts += 1
            try:
                epoch = await self.request(address, key, min_epoch)
            except (aiohttp.ClientError, TimeoutError) as failure:
                error = f"{executor}: {type(failure).__name__}: {failure}"
            else:
                if epoch is not None:
                    return Call(key, began_at, lease_now_s(), executor, epoch, attempts)
                error = f"{executor} refused"
            owner = await self._router.misdirected(key, min_epoch)
            destination = next_destination(owner, rejected_epoch=min_epoch)
        return Call(key, began_at, lease_now_s(), "", min_epoch, attempts, error)

    async def request(self, address: str, key: str, min_epoch: int) -> int | None:
        """Return the epoch under which the executor served the call, or None if rejected."""
        url = f"http://{address}/{key}/{min_epoch}"
        async with (
            asyncio.timeout(CALL_TIMEOUT_S),
            self._session.get(url) as response,
        ):
            if response.status == MISDIRECTED:
                return None
            response.raise_for_status()
            return int(await response.text())


@dataclass(slots=True)
class Traffic:
    """Calls random shards on a fixed schedule."""

    caller: Caller
    keys: Sequence[str]
    calls_per_s: float
    rng: random.Random = field(default_factory=lambda: random.Random(1))
    calls: list[Call] = field(default_factory=list)

    @contextlib.asynccontextmanager
    async def sending(self) -> AsyncIterator[Traffic]:
        """Send calls until the context exits, then wait for those in flight."""
        in_flight: set[asyncio.Task[None]] = set()
        sender = asyncio.create_task(self._send(in_flight))
        try:
            yield self
        finally:
            sender.cancel()
            await asyncio.gather(sender, return_exceptions=True)
            await asyncio.gather(*in_flight)

    async def _send(self, in_flight: set[asyncio.Task[None]]) -> None:
        due = lease_now_s()
        while True:
            due += 1.0 / self.calls_per_s
            await asyncio.sleep(max(0.0, due - lease_now_s()))
            task = asyncio.create_task(self._call(self.rng.choice(self.keys)))
            in_flight.add(task)
            task.add_done_callback(in_flight.discard)

    async def _call(self, key: str) -> None:
        self.calls.append(await self.caller.call(key))

    @property
    def failed_calls(self) -> list[Call]:
        return [call for call in self.calls if call.error]

    @property
    def most_attempts(self) -> int:
        return max((call.attempts for call in self.calls), default=0)
