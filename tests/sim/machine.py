"""The state machine that the nodes of the consensus simulation replicate.

That simulation runs Raft nodes under random faults in virtual time. Its state machine accepts two
kinds of log entries. A *numbered command* only appends its number to a list, which shows which
writes the log kept and in what order. Any other entry is a real command of the product, and goes to
the product's own state machine.

The Raft member calls `apply` for each entry, `parts` to take a snapshot and `prepare` to read one.
"""

import hashlib
import itertools
from collections.abc import Callable, Generator, Iterator

import msgpack

from coordinator.core.commands import Outcome
from coordinator.store.store import StateMachine

NUMBER_BYTES = 4
NUMBERED_COMMAND_BYTES = 150
"""Numbered commands are padded to this size, so that only a few fit in a small Raft append."""


def encode_numbered_command(number: int) -> bytes:
    return number.to_bytes(NUMBER_BYTES).ljust(NUMBERED_COMMAND_BYTES, b".")


def _is_numbered_command(payload: bytes) -> bool:
    # Numbers are small and big-endian. No command of the product starts with a zero byte.
    return payload[0] == 0


class SimStateMachine:
    """The applied numbers and the product's state."""

    def __init__(self) -> None:
        self.applied_numbers: list[int] = []
        self.product_machine = StateMachine()
        self.history_hash = b"\0" * 8
        """A running hash of all entries and their outcomes, for comparing nodes."""
        self.is_damaged = False
        """Stands for a wrong record, which no entry causes but a snapshot carries."""

    def apply(self, index: int, payload: bytes) -> int | Outcome:
        """Return the log index for a numbered command, or the outcome for a real one."""
        if _is_numbered_command(payload):
            self.applied_numbers.append(int.from_bytes(payload[:NUMBER_BYTES]))
            self._add_to_hash(payload)
            return index
        outcome = self.product_machine.apply(index, payload)
        self._add_to_hash(payload + repr(outcome).encode())
        return outcome

    def _add_to_hash(self, data: bytes) -> None:
        self.history_hash = hashlib.blake2b(self.history_hash + data, digest_size=8).digest()

    def parts(self) -> Iterator[bytes]:
        """Return the snapshot parts: the numbers, then the real state."""
        damage = ["damaged"] if self.is_damaged else []
        packed: bytes = msgpack.packb((self.applied_numbers, self.history_hash, *damage))
        return itertools.chain([packed], self.product_machine.parts())

    def prepare(self, parts: Iterator[bytes]) -> Generator[None, None, Callable[[], None]]:
        """Decode a snapshot, and return a function that installs it.

        The caller runs other work at each `yield`.
        """
        numbers, history_hash, *damage = msgpack.unpackb(next(parts))
        yield
        install_product_state = yield from self.product_machine.prepare(parts)

        def install() -> None:
            self.applied_numbers, self.history_hash = numbers, history_hash
            self.is_damaged = bool(damage)
            install_product_state()

        return install
