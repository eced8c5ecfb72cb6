"""A parser of requests that lets some of them be taken before aiohttp sees them.

Decides what is offered: a request that came alone, while nothing else was read with it; and that an
unknown `Expect` is no HTTP. It must not know who takes a request, nor why.
"""

from collections.abc import Callable, Sequence
from typing import Any

from aiohttp import StreamReader, hdrs
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import BadHttpMessage
from aiohttp.streams import EMPTY_PAYLOAD

from coordinator.api.habit import Habit, Repeated

Payload = StreamReader | Repeated


class Sieve:
    """aiohttp's parser, which hands on only what was not taken."""

    def __init__(self, parser: Any, takes: Callable[[Any, Payload], bool]) -> None:
        self._parser = parser
        self._takes = takes
        self._habit: Habit | None = None
        """Of the last request, if that was taken and the parser has seen nothing since."""
        self.message_consumed = parser.message_consumed
        self.set_upgraded = parser.set_upgraded
        self.pause_reading = parser.pause_reading

    def feed_data(self, data: bytes) -> tuple[Sequence[Any], bool, bytes]:
        """The requests that are whole up to their bodies, as aiohttp's."""
        habit = self._habit
        if habit is not None:
            again = habit.repeated(data)
            if again is not None and self._takes(habit.message, again):
                return (), False, b""
            self._habit = None
        found: tuple[Sequence[Any], bool, bytes] = self._parser.feed_data(data)
        messages, is_upgraded, tail = found
        if len(messages) == 1 and not is_upgraded and self._takes(*messages[0]):
            self._parser.message_consumed()
            if messages[0][1] is not EMPTY_PAYLOAD:
                self._habit = Habit.of(messages[0][0], data)
            return (), False, tail
        for message, _ in messages:
            # aiohttp's own answer comes before anybody is let in, counts against nobody, and of
            # some bytes is a traceback in the log.
            if message.headers.get(hdrs.EXPECT, "").lower() not in {"", "100-continue"}:
                raise BadHttpMessage("unknown expectation")
        return found

    def parsed(self, request: Repeated) -> tuple[RawRequestMessage, StreamReader]:
        """The last one that was taken, for aiohttp after all."""
        ((message, payload),), _, _ = self._parser.feed_data(request.data)
        return message, payload
