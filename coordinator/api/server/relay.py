"""Relays fast-path requests from a follower to the leader's fast path, in batches.

One stream of the peer link carries msgpack lists of numbered requests, and returns lists of
numbered HTTP responses. Where the leader's fast path declines, the response is None and the
follower restarts the request on its ordinary path.
"""

import asyncio
import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, cast

import msgpack

from coordinator.consensus import Stream

SERVICE: Final = "relay"
BODY_BYTES_MAX: Final = 128 << 10
"""A larger request gets a stream of its own, so that it does not delay the others."""
BUFFER_BYTES_MAX: Final = 16 << 20
BATCH_ITEMS_MAX: Final = 32
BATCH_DELAY_S: Final = 0.005
"""How long a request waits for others. The leader delays it longer, to share a confirmation."""

ResponseCallback = Callable[[bytes | ConnectionError | None], None]
"""Receives the response, an error if the outcome is unknown, or None if nothing was changed."""


class _Batches(asyncio.Protocol):
    """Sends and receives lists of items."""

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._unpacker = msgpack.Unpacker(
            max_buffer_size=BUFFER_BYTES_MAX, unicode_errors="surrogateescape"
        )
        self._packer = msgpack.Packer(unicode_errors="surrogateescape")
        self._batch: list[object] = []
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = cast("Stream", transport)
        self.stream.is_urgent = True

    def send(self, item: object) -> None:
        self._batch.append(item)
        if len(self._batch) >= BATCH_ITEMS_MAX:
            self._flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._delay_s, self._flush)

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        batch, self._batch, self._timer = self._batch, [], None
        self.stream.write(self._packer.pack(batch))

    def _decode(self, data: bytes) -> itertools.chain[Any]:
        self._unpacker.feed(data)
        return itertools.chain.from_iterable(self._unpacker)


@dataclass(slots=True)
class SentRequest:
    """A request that waits for the leader, whose confirmation timeout bounds the wait."""

    waiting: dict[int, ResponseCallback]
    number: int

    def forget(self) -> None:
        """Cancel the callback."""
        self.waiting.pop(self.number, None)


class RelayClient(_Batches):
    """The follower's end."""

    def __init__(self) -> None:
        super().__init__(BATCH_DELAY_S)
        self._numbers = itertools.count()
        self._waiting: dict[int, ResponseCallback] = {}

    @property
    def is_full(self) -> bool:
        """Whether the leader has fallen too far behind to queue more."""
        return self.stream.get_write_buffer_size() > BUFFER_BYTES_MAX

    def request(
        self,
        method: str,
        target: str,
        headers: Mapping[str, str],
        body: bytes,
        callback: ResponseCallback,
    ) -> SentRequest:
        """Add a request to the next batch."""
        number = next(self._numbers)
        self._waiting[number] = callback
        self.send((number, method, target, headers, body))
        return SentRequest(self._waiting, number)

    def data_received(self, data: bytes) -> None:
        """Pass responses to their callbacks."""
        for number, response in self._decode(data):
            callback = self._waiting.pop(number, None)
            if callback is not None:
                callback(response)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the waiting requests."""
        error = None if isinstance(exc, ConnectionRefusedError) else ConnectionError(exc)
        while self._waiting:
            self._waiting.popitem()[1](error)


Serve = Callable[[str, str, Mapping[str, str], bytes, Callable[[bytes | None], None]], bool]
"""Takes a method, target, headers, body and callback, and returns whether it will call back."""


class RelayServer(_Batches):
    """The leader's end."""

    def __init__(self, serve: Serve) -> None:
        super().__init__(0.0)
        self._serve = serve

    def data_received(self, data: bytes) -> None:
        """Start serving each request."""
        for number, method, target, headers, body in self._decode(data):

            def respond(response: bytes | None, number: int = number) -> None:
                self.send((number, response))

            if not self._serve(method, target, headers, body, respond):
                respond(None)

    def pause_writing(self) -> None:
        """Stop reading requests while the follower does not read responses."""
        self.stream.pause_reading()

    def resume_writing(self) -> None:
        """Read requests again."""
        self.stream.resume_reading()
