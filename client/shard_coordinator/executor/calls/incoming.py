"""The record of a call at its owner, which its link and its stages share."""

import asyncio
import enum
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final, Protocol

from shard_coordinator.executor.calls.deliveries import Delivery
from shard_coordinator.executor.calls.threads import Turn
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.call_frames import Ask, Outcome
from shard_coordinator.ownership.participants import ItemSaves
from shard_coordinator.ownership.requests import Request

NOT_HERE: Final = "the shard does not run there"

type Result = tuple[Outcome, bytes]


class Streaming(Protocol):
    """What a link and the stages need of an `OpenStream`."""

    def wait_for_saves(self, saves: ItemSaves) -> None:
        """Hold each item until these keys are saved."""

    async def run(self, items: AsyncGenerator[Any], encode: Callable[[Any], bytes]) -> Result:
        """Send the generator's items until it ends."""

    def widen(self, size: int = 0) -> None:
        """Note that the reader has taken items, or that the link has room again."""

    def interrupt(self) -> None:
        """Cancel the generator."""


class Answering(Protocol):
    """What a call needs of the link through which it has come."""

    def answer(self, number: int, outcome: Outcome, value: bytes, /) -> None:
        """Send the call's last answer."""

    def send(self, number: int, outcome: Outcome, value: bytes, /) -> None:
        """Send an earlier answer of a stream."""

    def has_room_for(self, stream: Streaming, /) -> bool:
        """Whether the stream may make another item. If not, it is widened when it may."""


class Trace(Protocol):
    """What the stages tell the tracers about a call."""

    def note_outcome(self, outcome: Outcome) -> None:
        """Record an answer, also if its caller has left."""

    def note_crash(self, error: Exception) -> None:
        """Record an error of the handler that its method does not declare."""

    def saving(self) -> AbstractContextManager[None]:
        """Return the span of the wait for a save."""


class Phase(enum.Enum):
    """How far a call has come."""

    WAITING = enum.auto()  # for its shard or its turn, so its task may be cancelled
    ENTERED = enum.auto()  # it is its shard's work, and waits for the shard's stored value
    BEGUN = enum.auto()  # its handler was called


@dataclass(slots=True, eq=False, repr=False)
class Incoming:
    """A call at its owner."""

    link: Answering
    frame: Ask
    phase: Phase = Phase.WAITING
    task: asyncio.Task[None] | None = None  # once it has had to wait
    timer: asyncio.TimerHandle | None = None  # if it has had to wait before it began
    request: object = None  # once it is decoded
    turn: Turn | None = None  # for a plain handler
    entered: Request | None = None  # once it has had to wait inside that
    stream: Streaming | None = None  # while it is its shard's request
    trace: Trace | None = None
    delivery: Delivery | None = None  # if it is a message
    has_failed_save: bool = False
    keeps_raised: bool = False  # for its interceptors
    raised: Exception | None = None  # a declared error
    is_over: bool = False
    """Whether it was answered or dropped. Its handler must not begin then."""

    def __repr__(self) -> str:
        """Error trackers upload this, and the frame has even the fields that a request hides."""
        return f"<Incoming {self.frame.method!r} for {self.frame.key!r}>"

    def answer(self, outcome: Outcome, value: bytes) -> None:
        """Answer the call, unless it is over."""
        if self.trace is not None:
            self.trace.note_outcome(outcome)
        if not self.is_over:
            self.is_over = True
            self.link.answer(self.frame.number, outcome, value)

    def fail(self, outcome: Outcome, text: str) -> None:
        """Answer with an outcome that has a text."""
        self.answer(outcome, frames.encode_text(text))

    def drop(self) -> None:
        """Keep the call from beginning. A handler that has begun goes on, but no stream does."""
        self.is_over = True
        if self.stream is not None:
            self.stream.interrupt()
        if self.phase is Phase.WAITING and self.task is not None:
            self.task.cancel()
