"""An open stream at its reader: the items that have come from one owner, and how they ended."""

import asyncio
from typing import Any, Final

from shard_coordinator import errors
from shard_coordinator.link.call_frames import FRAME_BYTES, Answer, Ask, Outcome
from shard_coordinator.routing.call_links import CallLink
from shard_coordinator.routing.interceptors import CallerScope
from shard_coordinator.routing.methods import Method, read_answer


class StreamChannel:
    """Takes the place of the call that has opened the stream, in that call's link."""

    __slots__ = (
        "_link",
        "_method",
        "_read_bytes",
        "_scope",
        "_waiter",
        "_window",
        "end",
        "frame",
        "is_sent",
        "items",
        "key",
    )

    def __init__(self, method: Method[Any, Any]) -> None:
        self.items: list[Answer] = []
        """The owner's window bounds them."""
        self.end: Answer | None = None
        self.is_sent = True
        self._method: Final = method
        self._link: CallLink | None = None
        self._scope: CallerScope | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._read_bytes = self._window = 0

    def attach(self, link: CallLink, frame: Ask, scope: CallerScope | None, opened: Answer) -> None:
        """Take over from the call, which has got `Outcome.OPENED`."""
        self._link, self.frame, self.key, self._scope = link, frame, frame.key, scope
        self._window = int.from_bytes(opened.value)
        link.channels[frame.number] = self

    # For the link

    def go_on(self, answer: Answer) -> None:
        """Take an item."""
        answer.outcome = 0  # it is read like a response
        self.items.append(answer)
        if (waiter := self._waiter) is not None and not waiter.done():
            waiter.set_result(None)

    def answer(self, answer: Answer) -> None:
        """Take the last answer."""
        self._link, self.end = None, answer
        if (waiter := self._waiter) is not None and not waiter.done():
            waiter.set_result(None)

    def lose(self, cause: str) -> None:
        """Note that no more answers will come."""
        self.answer(Answer(0, Outcome.INTERRUPTED, f"its owner is lost: {cause}".encode()))

    retry = lose

    def close(self, _kind: object, cause: str) -> None:
        """Leave a link whose owner does not respond."""
        if self._link is not None:
            self._link.withdraw(self)
            self.lose(cause)

    # For the reader

    def next_change(self) -> asyncio.Future[None]:
        """Return a future that is done at the next item, or at the end."""
        self._waiter = asyncio.get_running_loop().create_future()
        return self._waiter

    def note_read(self, item: Answer) -> None:
        """Let the owner go on. Call this only when the reader has come back for another item."""
        self._read_bytes += FRAME_BYTES + len(item.value)
        if 2 * self._read_bytes >= self._window and self._link is not None:
            self._link.ask_for_more(self, self._read_bytes)
            self._read_bytes = 0

    def raise_end(self) -> None:
        """End the interceptors, and raise the stream's error, if it has ended with one."""
        scope, self._scope = self._scope, None
        self._raise_end() if scope is None else scope.end_with(self._raise_end)

    def _raise_end(self) -> None:
        if (end := self.end) is not None and end.outcome != Outcome.RETURNED:
            if end.outcome == Outcome.UNKNOWN:
                end.outcome = Outcome.INTERRUPTED
            read_answer(self._method, self.key, end)

    def leave(self, error: BaseException) -> None:
        """Cancel the owner's generator, because the reader takes no more items."""
        link, scope, self._link, self._scope = self._link, self._scope, None, None
        if link is not None:
            link.withdraw(self)
        if scope is not None and isinstance(error, errors.CallFailed):
            scope.end(error)
        elif scope is not None:
            scope.abandon()
