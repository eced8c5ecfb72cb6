"""What an executor and a `SqlStore` tell each other about calls with `once`, and about messages.

The executor imports none of the stores' code, so a store registers itself with `once_store_of`.
"""

import enum
import functools
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, NamedTuple, Protocol

from shard_coordinator.ownership.participants import Participants
from shard_coordinator.ownership.shard import Shard

CLAIMS_MAX: Final = 500  # messages in one claim
INBOX_MAX: Final = 50  # messages that a key reads at a time
SCAN_MAX: Final = 50_000  # messages in one step of a scan


class Message(NamedTuple):
    """A message that is due."""

    id: str
    method: str
    sender: tuple[str, str, str]  # its table, namespace and key
    name: str  # empty if it has none
    is_ordered: bool  # it was sent without a delay
    is_retry: bool
    attempts: int
    failing_s: float  # since its handler first failed
    body: bytes | None  # None if it is so large that it must be read by itself


class Setback(enum.Enum):
    """What becomes of a message that has not taken effect."""

    WAITS = enum.auto()  # its handler could not begin, which a deploy may repair at any time
    FAILED = enum.auto()
    DEAD = enum.auto()


class Failure(NamedTuple):
    """The end of an attempt to deliver a message."""

    id: str
    setback: Setback
    retry_in_s: float
    error: str


class CallReceipt(NamedTuple):
    """What is kept of a call with an ID."""

    method: str
    call_id: str  # a digest
    body: bytes
    keep_s: float


class Scanned(NamedTuple):
    """The keys for which a message has become due."""

    keys: list[str]  # that with the latest message is last
    cursor: tuple[int, str]  # where the next scan begins
    has_more: bool


class Mailbox(Protocol):
    """The work on one namespace's messages that belongs to no key. It has its own connections."""

    async def prepare(self) -> None:
        """Create the tables. Raises PermissionError or TypeError if they can never be used."""

    async def claim(self) -> list[str]:
        """Return the receiver of each of some due messages, which other claims skip for a while."""

    async def scan(self, cursor: tuple[int, str] | None) -> Scanned:
        """Find the messages that have become due since the last scan, whoever has claimed them."""

    async def record(self, failures: Sequence[Failure]) -> None:
        """Count an attempt of each message, and hold it back."""

    async def explain(self, keys: Sequence[str], error: str) -> None:
        """Record why these keys have not been told of their messages."""

    async def next_due_ms(self) -> int | None:
        """Return the next Unix time at which a message is due, or a failed handler is retried."""

    async def sweep(self) -> bool:
        """Remove some expired receipts. Return whether more may be."""

    def close(self) -> None:
        """Release threads and connections."""


class Inbox(Protocol):
    """One reading of a key's due messages. A key has only one at a time."""

    @property
    def messages(self) -> Sequence[Message]:
        """In the order in which they must run."""

    async def request_of(self, message: Message, method: Any) -> tuple[bytes, str] | None:
        """Return it as a call has it, and a link to its sender's span, or None if it is gone.

        Raises if the type lacks a part.
        """

    def close(self) -> None:
        """Keep the handlers that are still running from committing."""


class Change(Protocol):
    """One run of a handler with `once`, as a transaction on its shard's own key."""

    @property
    def stored(self) -> Any:
        """The key's `StoredValue`."""

    @property
    def shared_value(self) -> Any:
        """The value of which the handler gets a copy."""

    async def look_up(self, methods: Sequence[str], call_id: str) -> bytes | None:
        """Wait for other calls with this ID, and return its saved receipt. Empty if erased."""

    async def run(
        self,
        handle: Callable[[], Awaitable[tuple[CallReceipt | None, bool]]],
        on_applied: Callable[[], object],
    ) -> None:
        """Run the handler, which gives a receipt and says whether its changes stay, and save."""

    def take(self, inbox: Inbox, message: Message) -> None:
        """Let `run` remove this message in the same commit."""

    def abandon(self) -> None:
        """Let the key's next transaction begin. The running handler can no longer commit."""


class OnceStore(Protocol):
    """What the methods with `once` need of a store."""

    def check(self) -> None:
        """Raise TypeError unless it can protect messages and answers as it protects values."""

    def attach(
        self, participants: Participants, namespace: str, notify: Callable[[Iterable[str]], object]
    ) -> Mailbox:
        """Make it the executor's receiver. `notify` gets the receivers of new due messages."""

    def change(self, shard: Shard) -> AbstractAsyncContextManager[Change]:
        """Load the shard's own key for a handler."""

    async def inbox(self, shard: Shard) -> Inbox:
        """Read the next messages of the shard's own key."""


@functools.singledispatch
def once_store_of(_state: object, /) -> OnceStore | None:
    """Return what keeps the receipts and messages of a store, or None if it can have none."""
    return None
