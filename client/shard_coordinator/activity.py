"""Tracks the use of one shard, and whether it admits new requests."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

_CONNECTION_S: Final = 1.0


class Activity:
    """A shard's requests in progress. Thread-safe, because each step is one atomic operation.

    A thread other than the event loop's must call `begin` before it checks `Shard.may_act` and
    `is_closed`. A stop or a retirement then either sees the request, or the request sees it.
    """

    __slots__ = ("_clock", "_closed_until", "_on_unused", "_requests", "_used_at", "finished_at")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock: Final = clock
        self._requests: Final[dict[object, float]] = {}  # when each began
        self._used_at = clock()
        self._closed_until: float | None = None
        self._on_unused: tuple[Callable[[], object], ...] = ()
        self.finished_at: float | None = None
        """When `Shard.finish` takes effect. The shard is closed from then on."""

    def begin(self, request: object) -> None:
        """Record that a request has begun. Any object that is unique to it identifies it."""
        self._requests[request] = self._clock()

    def end(self, request: object) -> None:
        """Record that a request has ended."""
        self._used_at = self._clock()
        del self._requests[request]
        if self._on_unused and not self._requests:
            for notify in self._on_unused:
                with contextlib.suppress(RuntimeError):  # the event loop has closed
                    notify()

    async def wait_until_unused(self, timeout_s: float) -> None:
        """Wait until no request is in progress, at most so long."""
        is_unused = asyncio.Event()
        notify = partial(asyncio.get_running_loop().call_soon_threadsafe, is_unused.set)
        self._on_unused += (notify,)  # first, so that no request ends unseen
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    if self._requests:
                        await is_unused.wait()
        finally:
            self._on_unused = tuple(other for other in self._on_unused if other is not notify)

    def touch(self) -> None:
        """Record a use without a duration."""
        self._used_at = self._clock()

    def requests(self) -> list[object]:
        """Return the requests in progress."""
        return list(self._requests)

    @property
    def is_connected(self) -> bool:
        """Whether a request has been open for so long that it may be a WebSocket or a stream."""
        began = list(self._requests.values())
        return bool(began) and self._clock() - began[0] >= _CONNECTION_S

    @property
    def idle_s(self) -> float:
        """Seconds since the shard was last used or started; 0 during a request."""
        return 0.0 if self._requests else self._clock() - self._used_at

    @property
    def is_closed(self) -> bool:
        """Whether new requests must wait, because the shard is about to be retired."""
        since, until = self.finished_at, self._closed_until
        if since is not None and self._clock() >= since:
            return True
        return until is not None and self._clock() < until

    def close_if_idle(self, ttl_s: float, for_s: float) -> bool:
        """Close an open shard for `for_s` if it was unused for `ttl_s`. Return whether it was."""
        if self.is_closed:
            return False
        self._closed_until = self._clock() + for_s  # first, so that no request begins unseen
        is_idle = self.idle_s >= ttl_s
        if not is_idle:
            self.reopen()
        return is_idle

    def reopen(self) -> None:
        """Undo `close_if_idle`."""
        self._closed_until = None
