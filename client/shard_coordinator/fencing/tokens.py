"""Fencing tokens, the fence protocol and the in-memory fence."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, Protocol

from shard_coordinator.errors import FencedOut


class Owned(Protocol):
    """A shard and the epoch of its assignment: a `Shard` or a `Token`."""

    @property
    def namespace(self) -> str:
        """The namespace of the shard."""
        ...

    @property
    def key(self) -> str:
        """The shard's name within its namespace."""
        ...

    @property
    def epoch(self) -> int:
        """The fencing token. A `Shard`'s epoch can increase, so read it once per write."""
        ...


@dataclass(frozen=True, slots=True)
class Token:
    """An immutable copy of a shard's name and epoch, to send with a request."""

    namespace: str
    key: str
    epoch: int

    @classmethod
    def of(cls, owned: Owned) -> Token:
        """A token with the shard's current epoch."""
        return cls(owned.namespace, owned.key, owned.epoch)


class Fence(Protocol):
    """Stores the highest epoch per shard and rejects lower ones."""

    def admit(self, owned: Owned) -> None:
        """Record the epoch, or raise `FencedOut` if a higher one is stored."""
        ...


def fenced_out(token: Owned, highest: int) -> FencedOut:
    """The error for a write whose epoch is lower than the stored one.

    The coordinator finds the stored epoch in this text, so the first sentence must not change.
    """
    return FencedOut(
        f"shard {token.namespace}/{token.key} is at epoch {highest}:"
        f" the write with epoch {token.epoch} was rejected. If the shard has no newer owner, the"
        f" store was used with another cluster: run `shardctl cluster raise-epoch-floor {highest}`"
        " once that cluster's executors have stopped, or their shards run twice",
        epoch=token.epoch,
        highest=highest,
    )


class MemoryFence:
    """A thread-safe fence for data in the memory of this process.

    It keeps one integer per shard and never evicts: an evicted shard would accept any epoch.
    """

    def __init__(self) -> None:
        self._lock: Final = threading.RLock()
        self._highest: Final[dict[tuple[str, str], int]] = {}

    def admit(self, owned: Owned) -> None:
        """Record the epoch, or raise `FencedOut` if a higher one is stored.

        Finish the write before the next `await`. With threads, use `admitted`.
        """
        token = Token.of(owned)
        with self._lock:
            name = (token.namespace, token.key)
            highest = self._highest.get(name, token.epoch)
            if token.epoch < highest:
                raise fenced_out(token, highest)
            self._highest[name] = token.epoch

    @contextmanager
    def admitted(self, owned: Owned) -> Iterator[None]:
        """Admit a write and block other threads until it is done.

        Do not `await` in the block: the lock does not exclude tasks of the same thread.
        """
        with self._lock:
            self.admit(owned)
            yield
