"""The servers that the benchmark calls: `owners NAME PORT`, in a folder with `certs`.

Each counts the calls of a key, and returns the count. An executor's namespace has its name. One
with a store reads `STORE_URL`, and makes values of about `VALUE_BYTES`.
"""

import asyncio
import os
import ssl
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import msgspec
import uvloop
from aiohttp import web

from shard_coordinator import Executor, LoadRecorder, Method, Shard, SqlStore, blocking
from shard_coordinator.stored import StoredValue

HOST: Final = "127.0.0.1"
CERTIFICATE: Final = "certs/localhost.pem"
PRIVATE_KEY: Final = "certs/localhost.key"
_RECORD_BYTES: Final = 36


class Put(msgspec.Struct, array_like=True):
    value: bytes


put: Final = Method[Put, int]("put")
put_once: Final = Method[Put, int]("put", once=True)
put_in_block: Final = Method[Put, int]("put_in_block")
get: Final = Method[Put, int]("get", read_only=True)
encode: Final = msgspec.msgpack.Encoder().encode
_counts: Final = Counter[str]()


def count(key: str) -> int:
    _counts[key] += 1
    return _counts[key]


def records(value_bytes: int) -> list[dict[str, Any]]:
    """Return what a stored value of this size has beside its count."""
    return [{"name": f"item {n:06}", "cents": n} for n in range(value_bytes // _RECORD_BYTES)]


def _new_value() -> dict[str, Any]:
    items = records(int(os.environ["VALUE_BYTES"]))
    return {"count": 0, "items": items} if items else {"count": 0}


async def on_put(shard: Shard, _request: Put) -> int:
    return count(shard.key)


async def do_nothing(_shard: Shard) -> None:
    pass


async def run(executor: Executor[Any]) -> None:
    async with executor:
        await executor.run_until_signalled()


async def serve_calls(name: str, _port: int, recorder: LoadRecorder | None = None) -> None:
    executor = Executor(namespace=name, name="owner", recorder=recorder)
    executor.serve(put)(on_put)
    await run(executor)


async def serve_saved_calls(name: str, _port: int, method: Method[Put, int] = put) -> None:
    store = SqlStore(os.environ["STORE_URL"], table=name, default=_new_value)
    executor = Executor(namespace=name, name="owner", state=store)

    @executor.serve(method)
    async def add(_shard: Shard, _request: Put, state: dict[str, int]) -> int:
        state["count"] += 1
        return state["count"]

    @executor.serve(put_in_block)
    async def add_in_block(shard: Shard, request: Put, stored: StoredValue[Any]) -> int:
        async with stored.transaction() as state:
            return await add(shard, request, state)

    @executor.serve(get)
    async def read(_shard: Shard, _request: Put, state: dict[str, int]) -> int:
        return state["count"]

    await run(executor)


def serve_calls_in_threads(name: str) -> None:
    executor = blocking.Executor(namespace=name, name="owner")

    @executor.serve(put)
    def add(shard: Shard, _request: Put) -> int:
        return count(shard.key)

    with executor:
        executor.run_until_signalled()


async def serve_http(name: str, port: int) -> None:
    executor = Executor(
        namespace=name,
        name="owner",
        address=f"https://localhost:{port}",
        on_start=do_nothing,
        on_stop=do_nothing,
    )
    read_one = msgspec.msgpack.Decoder(Put).decode
    read_batch = msgspec.msgpack.Decoder(dict[str, Put]).decode

    async def take_one(request: web.Request) -> web.Response:
        value = read_one(await request.read())
        if (shard := executor.owned(request.match_info["key"])) is None:
            return web.Response(status=421)
        with shard.in_use():
            return web.Response(body=encode(await on_put(shard, value)))

    async def take_batch(request: web.Request) -> web.Response:
        receipt = await executor.receive(read_batch(await request.read()), on_put)
        return web.Response(body=encode(receipt))

    app = web.Application()
    app.add_routes([web.post("/", take_batch), web.post("/{key}", take_one)])
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CERTIFICATE, PRIVATE_KEY)
    await web.TCPSite(runner, HOST, port, ssl_context=tls).start()
    await run(executor)


async def serve_grpc(_name: str, port: int) -> None:
    import grpc

    async def add(request: tuple[str, Put], _context: object) -> int:
        return count(request[0])

    read = msgspec.msgpack.Decoder(tuple[str, Put]).decode
    await run_grpc(port, {"Put": grpc.unary_unary_rpc_method_handler(add, read, encode)})


async def run_grpc(port: int, methods: dict[str, Any]) -> None:
    import grpc

    # By default, it would reject some calls of 1,000 callers.
    limits = [(f"grpc.server.max_pending_requests{end}", 10**5) for end in ("", "_hard_limit")]
    handlers = [grpc.method_handlers_generic_handler("Keys", methods)]
    server = grpc.aio.server(handlers=handlers, options=limits)
    pair = await asyncio.to_thread(
        lambda: [Path(p).read_bytes() for p in (PRIVATE_KEY, CERTIFICATE)]
    )
    server.add_secure_port(f"{HOST}:{port}", grpc.ssl_server_credentials([pair]))
    await server.start()
    await server.wait_for_termination()


_SERVERS: Final[dict[str, Callable[[str, int], Awaitable[None]]]] = {
    "calls": serve_calls,
    "recorded": lambda name, port: serve_calls(name, port, LoadRecorder()),
    **dict.fromkeys(("saved", "large", "resting", "resting_large"), serve_saved_calls),
    "once": lambda name, port: serve_saved_calls(name, port, put_once),
    "http": serve_http,
    "grpc": serve_grpc,
}


async def serve(name: str, port: int) -> None:
    await _SERVERS[name](name, port)


if __name__ == "__main__":
    if sys.argv[1] == "threads":
        serve_calls_in_threads(sys.argv[1])
    else:
        uvloop.run(serve(sys.argv[1], int(sys.argv[2])))
