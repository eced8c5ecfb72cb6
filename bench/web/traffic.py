"""The callers of a comparison, which check everything that they receive."""

import asyncio
import contextlib
import functools
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, Protocol

from bench.web.client import (
    CounterClient,
    CounterResponse,
    KeyMovedError,
    require_consecutive_counts,
)
from bench.web.keys import CLIENT_COUNT
from bench.web.servers import AppServer
from bench.web.sizes import Sizes
from bench.web.stores import read_saved_counts

MEMBERS_PER_ROOM: Final = 16
MESSAGE_BYTES: Final = 100

Caller = Callable[[], Awaitable[float]]
"""Completes one request or message, and returns the fraction of it that was forwarded."""


class Traffic(Protocol):
    """The traffic to one server, through all rounds."""

    def callers(self) -> contextlib.AbstractAsyncContextManager[Sequence[Caller]]:
        """Connect for one turn."""

    async def check(self) -> None:
        """Raise if anything was lost or repeated. Called after the last turn."""


class Increments:
    """Requests for keys that are picked at random."""

    def __init__(
        self,
        server: AppServer,
        sizes: Sizes,
        *,
        key_count: int | None = None,
        caller_count: int = CLIENT_COUNT,
        saved_within_s: float | None = None,
    ) -> None:
        """With `saved_within_s`, the middleware's `SqlStore` must then have every count."""
        self._server: Final = server
        self._keys: Final = [f"key-{n}" for n in range(sizes.warm_key_count)][:key_count]
        self._caller_count: Final = caller_count
        self._saved_within_s: Final = saved_within_s if server.app.key_prefix else None
        self._random: Final = random.Random(0)
        self._responses: Final[list[CounterResponse]] = []

    @contextlib.asynccontextmanager
    async def callers(self, key_count: int | None = None) -> AsyncIterator[Sequence[Caller]]:
        """With `key_count`, the callers use only that many of the keys."""
        keys = self._keys[:key_count]
        async with self._server.connect_clients(max(CLIENT_COUNT, self._caller_count)) as clients:
            if not self._responses:  # starts every key
                self._responses.extend([await clients[0].increment(key) for key in self._keys])
            yield [
                functools.partial(self._call, one, keys) for one in clients[: self._caller_count]
            ]

    async def _call(self, client: CounterClient, keys: Sequence[str]) -> float:
        response = await client.increment(self._random.choice(keys))
        self._responses.append(response)
        return response.worker_pid != client.worker_pid

    async def check(self) -> None:
        require_consecutive_counts(self._responses)
        if self._saved_within_s is None:
            return
        expected = Counter(response.key for response in self._responses)
        deadline = time.monotonic() + self._saved_within_s
        while (saved := read_saved_counts(self._server.store)) != expected:
            if time.monotonic() > deadline:
                raise RuntimeError(
                    f"the database has {sum(saved.values())} of {expected.total()} increments"
                )
            await asyncio.sleep(0.5)


class Checks(Increments):
    """POST requests that change nothing, for keys that were incremented once."""

    async def _call(self, client: CounterClient, keys: Sequence[str]) -> float:
        response = await client.check(self._random.choice(keys))
        if response.count != 1:
            raise RuntimeError(f"key {response.key!r} returned count {response.count} instead of 1")
        return response.worker_pid != client.worker_pid


class Room:
    """Members that take turns to send a message, each when all have received the last one."""

    def __init__(self, name: str, port: int, connections: contextlib.ExitStack) -> None:
        self._name: Final = name
        self._port: Final = port
        self._connections: Final = connections
        self._numbers: Final = itertools.count()
        self._members: Sequence[CounterClient] = ()
        self._forwarded_fraction = 0.0

    async def join(self, members: Sequence[CounterClient]) -> None:
        forwarded_count = 0
        for member in members:
            await member.open_websocket(f"/rooms/{self._name}")
            forwarded_count += int(await member.receive_message()) != member.worker_pid
        self._members, self._forwarded_fraction = members, forwarded_count / len(members)

    async def broadcast(self) -> float:
        number = next(self._numbers)
        message = f"{self._name} {number} ".encode().ljust(MESSAGE_BYTES, b".")
        self._members[number % len(self._members)].send_message(message)
        try:
            for member in self._members:
                if (received := await member.receive_message()) != message:
                    raise RuntimeError(f"a member received {received!r} instead of {message!r}")
        except KeyMovedError:  # by balancing; the cost of reconnecting is part of the result
            await self.join([await self._reconnect(member) for member in self._members])
            return await self.broadcast()
        return self._forwarded_fraction

    async def _reconnect(self, member: CounterClient) -> CounterClient:
        member.close()
        client = await CounterClient.connect(self._port)
        self._connections.callback(client.close)
        return client


class Broadcasts:
    """Messages in WebSocket rooms."""

    def __init__(self, server: AppServer, sizes: Sizes) -> None:
        self._server: Final = server
        self._room_count: Final = sizes.room_count

    @contextlib.asynccontextmanager
    async def callers(self) -> AsyncIterator[Sequence[Caller]]:
        count = self._room_count
        async with self._server.connect_clients(count * MEMBERS_PER_ROOM) as clients:
            clients.sort(key=lambda client: client.worker_pid)  # spreads each room evenly
            with contextlib.ExitStack() as connections:
                rooms = [Room(f"room-{n}", self._server.port, connections) for n in range(count)]
                for index, room in enumerate(rooms):
                    await room.join(clients[index::count])
                yield [room.broadcast for room in rooms]

    async def check(self) -> None:
        """Each message was checked when it arrived."""
