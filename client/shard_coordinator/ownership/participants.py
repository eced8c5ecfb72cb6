"""Lets optional parts of the kit delay an executor's stops and add to its heartbeats.

A list of keys, a web worker and the stores each register a `Participant`. The executor asks all of
them whenever it needs an answer, and imports none of the web's or the stores' code.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Final, NamedTuple, Protocol, cast

from shard_coordinator.wire.protocol import Heartbeat, HeartbeatAnswer
from shard_coordinator.wire.traffic import Traffic


class ItemSaves(Protocol):
    """The stored keys of one stream."""

    def for_item(self) -> list[asyncio.Future[Exception | None]]:
        """Return the saves for which an item that was just yielded waits."""

    @property
    def is_saving(self) -> bool:
        """Whether the generator is in a transaction, or awaits a save."""


class StoreRequest(Protocol):
    """The stored keys of one typed call, which runs inside this context manager."""

    @property
    def stored(self) -> Any:
        """The `StoredValue` of `state`, if any."""

    def open(self) -> Awaitable[object] | None:
        """Return what to await, if anything, before the context manager is entered."""

    def __enter__(self) -> None: ...

    def __exit__(self, *_error: object) -> None: ...

    def wait(self, *, is_success: bool, read_timeout_s: float) -> Awaitable[None] | None:
        """Return what to await, if anything, before the call is answered."""

    def record_start(self) -> None:
        """Record that the call is answered."""

    def begin_stream(self) -> ItemSaves:
        """Let no snapshot wait for the end of this call."""


class OpenedStore(NamedTuple):
    """A store that a `state` generator has opened."""

    file: str | None  # the path of its SQLite file, as the program has given it
    open_marks: Callable[[], AbstractContextManager[Any]]
    lacks_shard: Callable[[], Awaitable[bool]]  # no earlier owner has loaded a key from it


class Participant:
    """What an executor asks of such a part. The default answers change nothing."""

    # Starts and stops.

    new_timeout_s = 0.0
    """If not 0, a key that has never started ends after so long without a lookup."""
    stores_all_state = False
    """Whether a shard that has saved loses nothing if it ends."""

    def may_start(self, _key: str, /) -> bool:
        """Whether an assigned shard may start now."""
        return True

    def is_kept(self, _key: str, /) -> bool:
        """Whether the shard must stay, however long it is idle."""
        return False

    def move_wait_s(self) -> float:
        """Return for how much longer than usual a move may now wait, with its shard paused."""
        return 0.0

    def explain_unsaved(self, _shard: object, /) -> str:
        """Say why the shard's stop cannot save, if that is known."""
        return ""

    def close(self) -> None:
        """Note that the executor has ended."""

    # Heartbeats.

    def refusal(self) -> str:
        """Return why the executor must take no shards, if so."""
        return ""

    def warning(self) -> str:
        """Return a problem that operators should solve, if there is one."""
        return ""

    def notice(self) -> str:
        """Return anything else that operators should see."""
        return ""

    def backlog(self) -> int | None:
        """Return the amount of waiting work, if it is to be reported."""
        return None

    def traffic(self) -> Traffic | None:
        """Return a report for an executor that has no `traffic` function."""
        return None

    def unsaved_s(self) -> float:
        """Return the age of the oldest change that a move could lose."""
        return 0.0

    def add_to(self, heartbeat: Heartbeat) -> Heartbeat:
        """Add the optional fields that only this participant fills."""
        return heartbeat

    def follow(self, heartbeat: Heartbeat, response: HeartbeatAnswer) -> None:
        """Take note of a heartbeat's response, once the lease is renewed."""


class Participants:
    """Those of one executor, in the order of their arrival. It has at most one of each class."""

    def __init__(self, *, on_state_open: Callable[[], object]) -> None:
        self.on_state_open: Final = on_state_open
        """A participant calls this when a shard opens state that its stop must save."""
        self.new_store_request: Callable[..., StoreRequest] | None = None
        """Set once a shard has opened a store. It takes the shard, `is_write` and `has_state`."""
        self.saving_after_job: Callable[..., AbstractAsyncContextManager[Any]] | None = None
        """Likewise. It takes the shard and `has_state`, and waits for the generators' values."""
        self.has_store_that_ends_shards = False
        """Set once a shard has opened a store with `ends_when_idle`."""
        self.check_stores: Callable[[Any, Sequence[OpenedStore]], Awaitable[None]] | None = None
        """Takes a shard and the stores of its `state` generator. It may fail the start."""
        self._by_class: Final[dict[type, Participant]] = {}

    def __iter__(self) -> Iterator[Participant]:
        return iter(list(self._by_class.values()))  # any thread may add one

    def add(self, participant: Participant) -> None:
        """Register it for the rest of the executor's life."""
        self._by_class[type(participant)] = participant

    def get_or_add[T: Participant](self, participant: T) -> T:
        """Return the participant of the same class. If there is none, register this one."""
        return cast("T", self._by_class.setdefault(type(participant), participant))
