"""Tracks the requests and streams that are in progress on one shard."""

from collections.abc import Callable
from typing import Final


class Activity:
    """A shard's requests in progress. Thread-safe, because each step is one atomic operation.

    A thread other than the event loop's must call `begin` before it checks `Shard.may_act`. A stop
    then either sees the request, or the request sees the stop.
    """

    __slots__ = ("_clock", "_requests", "_used_at")

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock: Final = clock
        self._requests: Final[dict[object, None]] = {}
        self._used_at = clock()

    def begin(self, request: object) -> None:
        """Record that a request has begun. Any object that is unique to it identifies it."""
        self._requests[request] = None

    def end(self, request: object) -> None:
        """Record that a request has ended."""
        self._used_at = self._clock()
        del self._requests[request]

    def requests(self) -> list[object]:
        """Return the requests in progress."""
        return list(self._requests)

    @property
    def idle_s(self) -> float:
        """Seconds since the last request ended or the handle was created; 0 during a request."""
        return 0.0 if self._requests else self._clock() - self._used_at
