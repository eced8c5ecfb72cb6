"""The limits of a `Stored`, and the interface through which its keys are read and written."""

import asyncio
import contextvars
import dataclasses
import enum
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from shard_coordinator._support.user_code.error_text import error_text
from shard_coordinator.errors import FencedOut
from shard_coordinator.stored.entries import Entry, Loaded

BATCH_MAX: Final = 500
POOL_HINT: Final = (
    "if the database works, a likely cause is a connection pool that waiting requests have emptied;"
    " give `load` and `save` connections of their own"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Limits:
    """See `Stored` for their meanings."""

    save_within_s: float = 1.0
    idle_s: float = 300.0
    max_keys: int = 10_000
    max_bytes: int = 16 << 20
    timeout_s: float = 10.0
    respond_before_save: bool = False
    show_unsaved: bool = False
    holds_writes: bool = dataclasses.field(init=False)
    """Whether the response to a write waits for its save."""
    holds_reads: bool = dataclasses.field(init=False)
    """Whether the response to a read waits for a save for which a write waits."""

    def __post_init__(self) -> None:
        numbers = {f.name: getattr(self, f.name) for f in dataclasses.fields(self) if f.init}
        for name in ("respond_before_save", "show_unsaved"):
            if not isinstance(flag := numbers.pop(name), bool):
                raise TypeError(f"{name} must be True or False, got {flag!r}")
        for name, value in numbers.items():
            if not value > 0:
                raise ValueError(f"{name} must be above 0, got {value!r}")
        object.__setattr__(self, "holds_writes", not self.respond_before_save)
        object.__setattr__(self, "holds_reads", self.holds_writes and not self.show_unsaved)


class UnsavableError(ValueError):
    """No retry can save this value."""

    def __init__(self, key: str, cause: Exception, verb: str = "serialised") -> None:
        super().__init__(f"the value of key {key!r} cannot be {verb}: {error_text(cause)}")
        self.__cause__ = cause


def changed_outside(key: str, epoch: int) -> FencedOut:
    """Return the error for a key that someone else has changed or deleted in the store."""
    text = f"key {key!r} was changed by another writer since it was loaded"
    return FencedOut(text, epoch=epoch, highest=epoch)


@dataclasses.dataclass(frozen=True, slots=True)
class Abilities:
    """What a backend can do."""

    batch_max: int  # the most keys in one `write`
    writers: int  # concurrent calls of `write`; few, so that callers share writes
    writers_max: int  # the same while some calls are slow
    is_fenced: bool  # the store rejects a former owner, which makes writes after the lease safe
    deletes: bool
    has_default: bool  # a load of a missing key succeeds, and changes nothing
    may_share_pool: bool = False  # its calls may need a connection that a request holds


class Comparison(enum.Enum):
    """How the store's state of a key relates to what an entry last loaded or wrote."""

    SAME = enum.auto()
    BEHIND = enum.auto()  # the store has lost the entry's latest writes
    EDITED = enum.auto()  # someone else has changed or deleted the key


class Backend(Protocol):
    """Reads and writes keys for one event loop."""

    @property
    def abilities(self) -> Abilities:
        """What it can do."""
        ...

    @property
    def is_last_writer(self) -> Callable[[str, str, str], Awaitable[bool]] | None:
        """A function of a namespace, a shard and a key. None if the store records no writers."""
        ...

    @property
    def probe(self) -> Callable[[], Awaitable[Any]] | None:
        """A function that raises unless the store can be written, and that changes nothing."""
        ...

    async def load(self, entry: Entry) -> Loaded:
        """Read the key."""
        ...

    def compare(self, entry: Entry, loaded: Loaded) -> Comparison:
        """Return what a new load shows about the key."""
        ...

    async def write(self, snapshots: Sequence[tuple[Entry, bytes]]) -> Mapping[Entry, Exception]:
        """Write the snapshots, and return the error of each that is not confirmed.

        `FencedOut` and `UnsavableError` are final, as is `Refused` for a deletion. After any other
        error, returned or raised, the write is repeated. If it may have taken effect, the backend
        records that with `entry.numbers.doubt()`.
        """
        ...

    def close(self) -> None:
        """Release threads and connections."""
        ...


def start_task[T](function: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
    """Run the function in a task without the caller's context, and never before this returns."""
    has_returned = False

    async def run() -> T:
        if not has_returned:  # the event loop has an eager task factory
            await asyncio.sleep(0)
        return await function()

    task = asyncio.get_running_loop().create_task(run(), context=contextvars.Context())
    has_returned = True
    return task


def note_pool(error: Exception, backend: Backend) -> None:
    """Name a likely cause in the error of a wait for the store."""
    if backend.abilities.may_share_pool and POOL_HINT not in getattr(error, "__notes__", ()):
        error.add_note(POOL_HINT)
