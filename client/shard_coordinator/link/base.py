"""What all links share, whether they carry web requests or calls."""

import abc
import asyncio
import contextvars
import math
from collections.abc import Mapping
from typing import Any, Final


class BaseLink(abc.ABC):
    """One side of a connection after its handshake. Each message is a MessagePack list."""

    channels: Mapping[int, Any]
    """The requests in progress. On the caller's side, each has the `key` and `close` of a
    `Channel`."""
    is_open = True
    has_got_goodbye = False
    batch_bytes_max: float = math.inf
    """A longer message ends the connection."""

    def __init__(self) -> None:
        self.loop: Final = asyncio.get_running_loop()
        self._context: Final = contextvars.copy_context()  # a flush belongs to no one request
        self._is_flush_due = False

    @abc.abstractmethod
    def receive(self, batch: bytes) -> bool:
        """Act on a message. Return False if the connection must end."""

    @abc.abstractmethod
    def flush(self) -> None:
        """Send what is queued."""

    def flush_soon(self) -> None:
        """Flush after this iteration of the event loop, so that its frames share a write."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self.loop.call_soon(self._end_iteration, context=self._context)

    def _end_iteration(self) -> None:
        self._is_flush_due = False
        self.flush()

    @abc.abstractmethod
    def end(self) -> None:
        """End all requests, because the connection has ended."""

    def say_goodbye(self) -> None:
        """On the owner's side: take no more requests, and have those on their way retried."""
        self.is_open = False
