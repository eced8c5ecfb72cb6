"""The two ends of each kind of stream: `stream_ends serve KIND PORT`, and `read KIND PORT PIDS...`.

The reader writes its figures into `KIND.json`. Each kind has new processes, because the memory
that an earlier one has freed would hide its own.
"""

import asyncio
import contextlib
import itertools
import os
import random
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import uvloop

from bench.calls.owners import HOST, encode, run_grpc
from shard_coordinator import Executor, LoadRecorder, Method, Router, Shard, SqlStore, Stream

KEYS: Final = 200
_GAP_S: Final = 0.1  # between the paced items of a stream
_LINE_BYTES: Final = 100
_OPENED_AT_ONCE: Final = 500


class Order(msgspec.Struct):
    name: str
    count: int
    gap_s: float


class Token(msgspec.Struct):
    offset: int
    text: str


class Plan(msgspec.Struct):
    rounds: int
    items: int  # of each paced stream
    open_streams: int
    value_bytes: int  # of each key, with a store


class Figures(msgspec.Struct):
    paced_us: list[float] = []
    burst_us: list[float] = []
    open_bytes: int = 0


type Open = Callable[[int, Order], AsyncIterable[Token]]

_read_order: Final = msgspec.msgpack.Decoder(Order).decode
_read_token: Final = msgspec.msgpack.Decoder(Token).decode
_fill: Final = Method[int, None]("fill")


def _plan() -> Plan:
    return msgspec.json.decode(os.environ["PLAN"], type=Plan)


def _tokens(kind: str) -> Stream[Order, Token]:
    return Stream[Order, Token]("tokens", read_only=kind != "taking")


async def produce(_shard: Shard | None, order: Order) -> AsyncIterator[Token]:
    await asyncio.sleep(random.random() * min(order.gap_s, _GAP_S))
    for offset in range(order.count):
        yield Token(offset, "word ")
        if order.gap_s:
            await asyncio.sleep(order.gap_s)


async def serve_kit(kind: str, _port: int) -> None:
    store = SqlStore(f"{kind}.sqlite", type=list[str]) if kind.startswith("stored") else None
    executor = Executor(namespace=kind, name="owner", recorder=LoadRecorder(), state=store)
    executor.serve(_tokens(kind))(produce)

    @executor.serve(_fill)
    async def fill(shard: Shard, value_bytes: int) -> None:
        if store is not None:
            numbers = range(value_bytes // _LINE_BYTES)
            executor.state(shard)[:] = [str(number).zfill(_LINE_BYTES) for number in numbers]

    async with executor:
        await executor.run_until_signalled()


async def read_kit(kind: str, _port: int, stack: contextlib.AsyncExitStack) -> Open:
    router, tokens = await stack.enter_async_context(Router(namespace=kind)), _tokens(kind)
    keys = [str(number) for number in range(1 if kind == "stored-shared" else KEYS)]
    results = await router.ask_many(dict.fromkeys(keys, _plan().value_bytes), _fill, timeout_s=120)
    for error in results.errors.values():
        raise error
    return lambda number, order: router.stream(keys[number % len(keys)], tokens, order)


async def serve_grpc(_kind: str, port: int) -> None:
    import grpc

    async def tokens(order: Order, _context: object) -> AsyncIterator[Token]:
        async for token in produce(None, order):
            yield token

    handler = grpc.unary_stream_rpc_method_handler(tokens, _read_order, encode)
    await run_grpc(port, {"Tokens": handler})


async def read_grpc(_kind: str, port: int, stack: contextlib.AsyncExitStack) -> Open:
    import grpc

    trust = grpc.ssl_channel_credentials(await asyncio.to_thread(Path("certs/ca.pem").read_bytes))
    options = [("grpc.enable_http_proxy", 0), ("grpc.ssl_target_name_override", "localhost")]
    channel = grpc.aio.secure_channel(f"ipv4:{HOST}:{port}", trust, options)
    await stack.enter_async_context(channel)
    tokens = channel.unary_stream("/Keys/Tokens", encode, _read_token)
    return lambda _number, order: tokens(order, wait_for_ready=True)


def _redis(port: int) -> Any:
    from redis.asyncio import Redis

    return Redis(host=HOST, port=port, socket_timeout=None)


async def serve_redis(_kind: str, port: int) -> None:
    """One writer sends each iteration's items in one pipeline, which is Redis's best case."""
    client, unsent, is_due = _redis(port), list[tuple[str, bytes]](), asyncio.Event()

    async def publish(order: Order) -> None:
        async for token in produce(None, order):
            unsent.append((order.name, encode(token)))
            is_due.set()
            if len(unsent) >= _OPENED_AT_ONCE:
                await asyncio.sleep(0)

    async def write() -> None:
        while await is_due.wait():
            is_due.clear()
            pipeline = client.pipeline(transaction=False)
            for message in unsent:
                pipeline.publish(*message)
            unsent.clear()
            await pipeline.execute()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write())
        while True:
            tasks.create_task(publish(_read_order((await client.blpop("orders"))[1])))


async def read_redis(_kind: str, port: int, stack: contextlib.AsyncExitStack) -> Open:
    client, lock = _redis(port), asyncio.Lock()
    channels, queues = client.pubsub(), defaultdict[str, asyncio.Queue[bytes]](asyncio.Queue)
    await channels.subscribe("none")

    async def listen() -> None:
        async for message in channels.listen():
            queues[message["channel"].decode()].put_nowait(message["data"])

    async def tokens(_number: int, order: Order) -> AsyncIterator[Token]:
        async with lock:
            await channels.subscribe(order.name)
            await queues[order.name].get()
            await client.rpush("orders", encode(order))
        for _ in range(order.count):
            yield _read_token(await queues[order.name].get())

    stack.callback(asyncio.create_task(listen()).cancel)
    return tokens


class Reader:
    """Reads streams, and measures all the processes that carry them."""

    def __init__(self, open_stream: Open, pids: Sequence[int]) -> None:
        self._open, self._pids = open_stream, pids
        self._names, self._received = map(str, itertools.count()), 0

    async def _read(self, number: int, count: int, gap_s: float) -> None:
        async for _ in self._open(number, Order(next(self._names), count, gap_s)):
            self._received += 1

    def _cpu_s(self) -> float:
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self._pids)

    def _resident_bytes(self) -> int:
        pages = (int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self._pids)
        return sum(pages) * os.sysconf("SC_PAGE_SIZE")

    async def item_us(self, streams: int, count: int, gap_s: float) -> float:
        self._received, before_s = 0, self._cpu_s()
        await asyncio.gather(*(self._read(number, count, gap_s) for number in range(streams)))
        if self._received != streams * count:
            raise RuntimeError(f"{self._received} of {streams * count} items have arrived")
        return (self._cpu_s() - before_s) / self._received * 1e6

    async def open_bytes(self, streams: int) -> int:
        self._received, before = 0, self._resident_bytes()
        tasks = list[asyncio.Task[None]]()
        for numbers in itertools.batched(range(streams), _OPENED_AT_ONCE):
            tasks += [asyncio.create_task(self._read(number, 2, 600)) for number in numbers]
            while self._received < len(tasks):
                done, _ = await asyncio.wait(tasks[-_OPENED_AT_ONCE:], timeout=0.05)
                await asyncio.gather(*done)  # raises the error of one that has ended
        return self._resident_bytes() - before


async def read(kind: str, port: int, pids: Sequence[int]) -> None:
    plan = _plan()
    async with contextlib.AsyncExitStack() as stack:
        opened = await {"grpc": read_grpc, "redis": read_redis}.get(kind, read_kit)(
            kind, port, stack
        )
        reader, figures = Reader(opened, [os.getpid(), *pids]), Figures()
        await reader.item_us(1, 100, 0)
        for _ in range(plan.rounds):
            streams = 1000 if kind == "stored-shared" else KEYS
            figures.paced_us.append(await reader.item_us(streams, plan.items, _GAP_S))
            figures.burst_us.append(await reader.item_us(1, 300 * plan.items, 0))
        figures.open_bytes = await reader.open_bytes(plan.open_streams)
        _publish(kind, figures)
        await asyncio.Future()  # closing the streams would only take time


def _publish(kind: str, figures: Figures) -> None:
    Path(f"{kind}.json").write_bytes(msgspec.json.encode(figures))
    print("measured", file=sys.stderr, flush=True)  # into its log


def main(role: str, kind: str, port: str, *pids: str) -> None:
    if role == "read":
        uvloop.run(read(kind, int(port), [*map(int, pids)]))
    else:
        uvloop.run({"grpc": serve_grpc, "redis": serve_redis}.get(kind, serve_kit)(kind, int(port)))


if __name__ == "__main__":
    main(*sys.argv[1:])
