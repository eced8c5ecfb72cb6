"""The consensus simulation's state machine: numbered commands plus the real cluster state.

A numbered command only appends its number to a list, which shows which writes the log kept and in
what order. All other entries go to the product's state machine, `registry`, which gives the
responses that clients would see.
"""

import hashlib
import itertools
from collections.abc import Callable, Generator, Iterator

import msgpack

from coordinator.core.commands import Outcome
from coordinator.store.store import StateMachine


def numbered(command: int) -> bytes:
    """Encode a numbered command. Its leading zero byte distinguishes it from real entries.

    It is padded to 150 bytes, so that only a few fit in a small batch.
    """
    return command.to_bytes(4) + b"." * 146


class SimStateMachine:
    """Holds the applied numbers, the real state, and a running hash of all that was applied."""

    def __init__(self) -> None:
        self.commands: list[int] = []
        self.digest = b"\0" * 8
        self.registry = StateMachine()

    def apply(self, index: int, payload: bytes) -> int | Outcome:
        """Return the index for a numbered command, or the outcome for a real entry."""
        result: int | Outcome = index
        hashed = payload
        is_real_entry = payload[0] != 0
        if is_real_entry:
            result = self.registry.apply(index, payload)
            hashed += repr(result).encode()
        else:
            self.commands.append(int.from_bytes(payload[:4]))
        self.digest = hashlib.blake2b(self.digest + hashed, digest_size=8).digest()
        return result

    def parts(self) -> Iterator[bytes]:
        """Return the snapshot parts: the numbers, then the real state."""
        packed: bytes = msgpack.packb((self.commands, self.digest))
        return itertools.chain([packed], self.registry.parts())

    def prepare(self, parts: Iterator[bytes]) -> Generator[None, None, Callable[[], None]]:
        """Decode a snapshot and return a function that installs it."""
        commands, digest = msgpack.unpackb(next(parts))
        yield  # ends a slice, like the product's decoder, so that other events run in between
        replace = yield from self.registry.prepare(parts)

        def install() -> None:
            self.commands, self.digest = commands, digest
            replace()

        return install
