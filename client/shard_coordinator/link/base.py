"""What `wire`, `health` and `repair` need of a link, whether it carries web requests or calls."""

import abc
import math
from collections.abc import Mapping
from typing import Any


class BaseLink(abc.ABC):
    """One side of a connection after its handshake. Each message is a MessagePack list."""

    channels: Mapping[int, Any]
    """The requests in progress. On the caller's side, each has the `key` and `close` of a
    `Channel`."""
    is_open = True
    has_got_goodbye = False
    batch_bytes_max: float = math.inf
    """A longer message ends the connection."""

    @abc.abstractmethod
    def receive(self, batch: bytes) -> bool:
        """Act on a message. Return False if the connection must end."""

    @abc.abstractmethod
    def flush(self) -> None:
        """Send what is queued."""

    @abc.abstractmethod
    def end(self) -> None:
        """End all requests, because the connection has ended."""

    def say_goodbye(self) -> None:
        """On the owner's side: take no more requests, and have those on their way retried."""
        self.is_open = False
