"""The ways to call a key's owner. Each starts its server, and returns a function that calls it."""

import asyncio
import contextlib
import itertools
import json
import ssl
import time
import uuid
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from bench.baselines.installed import REDIS
from bench.calls.owners import CERTIFICATE, HOST, PRIVATE_KEY, Put, encode, put, put_once, records
from bench.web.stores import RunningStore, Store, require_redis, running_store
from shard_coordinator import Method, Misdirected, Operator, Owner, Router, blocking
from tests.ports import free_port
from tests.rig.cpu import tree_cpu_s
from tests.rig.nodes import make_certificates
from tests.rig.web_servers import WAIT_S, Servers, wait_for_port

CONNECTIONS: Final = 64  # to Redis and to PostgreSQL
_START_S: Final = 300.0  # for all shards of an executor
_LARGE_BYTES: Final = 16 << 10
_UPDATE: Final = "UPDATE counts SET count = count + 1 WHERE key = $1 RETURNING count"
_INSERT_ID: Final = "INSERT INTO ids VALUES ($1, $2) ON CONFLICT DO NOTHING RETURNING 1"
_decode: Final = msgspec.msgpack.Decoder().decode


@dataclass(frozen=True, slots=True)
class Contender:
    call: Callable[[Any, bytes], Any]
    """Takes a key, or a list of keys if it `is_batch`, and a value. It raises if a call fails."""
    server_cpu_s: Callable[[], float]
    is_batch: bool = False
    is_blocking: bool = False
    database_cpu_s: Callable[[], float] = float


class Size(NamedTuple):
    """The keys of a server, and the size of each one's stored value."""

    key_count: int
    value_bytes: int

    @property
    def keys(self) -> list[str]:
        return [str(number) for number in range(self.key_count)]


class Site:
    """Starts each server at its first use. Each way to call takes the name of its server."""

    def __init__(
        self, servers: Servers, stack: contextlib.AsyncExitStack, size_of: Callable[[str], Size]
    ) -> None:
        self.size_of: Final = size_of
        self._database: RunningStore | None = None
        self._pool: Any = None
        self._servers: Final = servers
        self._stack: Final = stack
        self._ports: Final[dict[str, int]] = {}
        self._executors: Final[dict[str, contextlib.AsyncExitStack]] = {}  # with their callers
        self._ca_file: Final = make_certificates(servers.folder / "certs", "localhost") / "ca.pem"

    def _cpu_clock(self, name: str) -> Callable[[], float]:
        """Linux's clock of a process is exact, where /proc counts in ticks of 10 ms."""
        return partial(time.clock_gettime, ~self._servers.processes.running[name].pid << 3 | 2)

    async def _database_clock(self) -> Callable[[], float]:
        return partial(tree_cpu_s, (await self.postgresql()).pids)

    async def _start(self, name: str, **variables: str) -> int:
        port = self._ports[name] = free_port()
        variables["SHARDCTL_PEER_HOST"] = HOST
        await self._servers.start(name, port, "bench.calls.owners", name, str(port), **variables)
        return port

    async def _router(self, name: str) -> Router:
        """Return a router once the executor of this name owns all keys."""
        size, endpoints = self.size_of(name), self._servers.endpoints
        if name not in self._executors:
            async with Operator(endpoints, timeout_s=WAIT_S) as operator:
                await operator.create_namespace(
                    name, kind="fixed", shard_count=size.key_count, policy={"initial_hold_s": 0.0}
                )
            url = self._database.url if self._database else ""
            await self._start(name, STORE_URL=url, VALUE_BYTES=str(size.value_bytes))
            stack = contextlib.AsyncExitStack()
            self._executors[name] = await self._stack.enter_async_context(stack)
        router = await self._executors[name].enter_async_context(Router(endpoints, namespace=name))
        async with asyncio.timeout(_START_S):
            while not all(map(router.owner, size.keys)):  # noqa: ASYNC110 - a poll
                await asyncio.sleep(0.1)
        return router

    async def end_executors(self, but: Collection[str] = ()) -> None:
        """Even at rest, an executor takes CPU from the others."""
        async with Operator(self._servers.endpoints, timeout_s=WAIT_S) as operator:
            for name in self._executors.keys() - but:
                await self._executors.pop(name).aclose()
                await self._servers.processes.kill(name)
                await operator.delete_namespace(name, force=True)

    async def postgresql(self) -> RunningStore:
        """Its start blocks the event loop, so call this before there is a router."""
        if self._database is None:
            running = running_store(Store.POSTGRESQL, self._servers.folder)
            self._database = await self._stack.enter_async_context(running)
        return self._database

    # Typed calls

    async def ask(self, server: str) -> Contender:
        router = await self._router(server)
        return Contender(
            lambda key, value: router.ask(key, put, Put(value)), self._cpu_clock(server)
        )

    async def ask_many(self, server: str) -> Contender:
        router = await self._router(server)

        async def call(keys: list[str], value: bytes) -> None:
            results = await router.ask_many({key: Put(value) for key in keys}, put)
            for error in results.errors.values():
                raise error

        return Contender(call, self._cpu_clock(server), is_batch=True)

    async def ask_stored(self, server: str, method: Method[Put, int] = put) -> Contender:
        database_cpu_s, router = await self._database_clock(), await self._router(server)
        return Contender(
            lambda key, value: router.ask(key, method, Put(value)),
            self._cpu_clock(server),
            database_cpu_s=database_cpu_s,
        )

    async def ask_once(self, server: str) -> Contender:
        database_cpu_s, router = await self._database_clock(), await self._router(server)
        return Contender(
            lambda key, value: router.ask(key, put_once, Put(value), id=uuid.uuid4().hex),
            self._cpu_clock(server),
            database_cpu_s=database_cpu_s,
        )

    async def blocking_ask(self, server: str, *, is_batch: bool = False) -> Contender:
        await self._router(server)
        router = blocking.Router(self._servers.endpoints, namespace=server)
        await asyncio.to_thread(router.__enter__)
        leave = partial(router.__exit__, None, None, None)
        self._executors[server].push_async_callback(asyncio.to_thread, leave)

        def call(key: str, value: bytes) -> int:
            return router.ask(key, put, Put(value))

        def call_many(keys: list[str], value: bytes) -> None:
            for error in router.ask_many({key: Put(value) for key in keys}, put).errors.values():
                raise error

        chosen = call_many if is_batch else call
        return Contender(chosen, self._cpu_clock(server), is_batch, is_blocking=True)

    # The program's own transport

    async def _http(self, server: str) -> tuple[Router, Callable[[str, object], Awaitable[Any]]]:
        router = await self._router(server)
        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=self._ca_file))
        session = await self._stack.enter_async_context(aiohttp.ClientSession(connector=connector))

        async def post(url: str, body: object) -> Any:
            async with session.post(url, data=encode(body)) as response:
                if response.status == 421:
                    raise Misdirected(url)
                response.raise_for_status()
                return _decode(await response.read())

        return router, post

    async def call(self, server: str) -> Contender:
        router, post = await self._http(server)

        def call(key: str, value: bytes) -> Awaitable[Any]:
            def send(owner: Owner) -> Awaitable[Any]:
                return post(f"{owner.address}/{key}", Put(value))

            return router.call(key, send)

        return Contender(call, self._cpu_clock(server))

    async def call_many(self, server: str) -> Contender:
        router, post = await self._http(server)

        async def call(keys: list[str], value: bytes) -> None:
            result = await router.call_many({key: Put(value) for key in keys}, post)
            if len(result.delivered) != len(keys):
                raise RuntimeError(f"`call_many` has not delivered all keys: {result}")

        return Contender(call, self._cpu_clock(server), is_batch=True)

    # Other systems

    async def grpc(self, server: str) -> Contender:
        import grpc

        await wait_for_port(port := await self._start(server))
        trust = grpc.ssl_channel_credentials(self._ca_file.read_bytes())
        options = [("grpc.enable_http_proxy", 0), ("grpc.enable_retries", 0)]
        options_and_name = [*options, ("grpc.ssl_target_name_override", "localhost")]
        channel = grpc.aio.secure_channel(f"ipv4:{HOST}:{port}", trust, options_and_name)
        await self._stack.enter_async_context(channel)
        send = channel.unary_unary("/Keys/Put", encode, _decode)
        return Contender(lambda key, value: send((key, Put(value))), self._cpu_clock(server))

    async def _redis_options(self, server: str) -> dict[str, Any]:
        if server not in self._ports:
            require_redis()
            port, folder = self._ports.setdefault(server, free_port()), self._servers.folder
            argv = [REDIS.path, "--save", "", "--dir", str(folder), "--bind", HOST, "--port", "0"]
            argv += ["--tls-port", str(port), "--tls-auth-clients", "no"]
            argv += ["--tls-cert-file", str(folder / CERTIFICATE)]
            argv += ["--tls-key-file", str(folder / PRIVATE_KEY)]
            await self._servers.processes.start(server, argv)
            await wait_for_port(port)
        options = {"host": "localhost", "port": self._ports[server], "ssl": True}
        # Its timeouts would cost CPU.
        timeouts = {"socket_timeout": None, "socket_connect_timeout": None}
        return options | timeouts | {"ssl_ca_certs": str(self._ca_file)}

    async def redis(self, server: str, *, is_batch: bool = False) -> Contender:
        from redis.asyncio import Redis

        client = await self._stack.enter_async_context(Redis(**await self._redis_options(server)))
        connections = asyncio.Semaphore(CONNECTIONS)

        async def call(key: str, value: bytes) -> None:
            async with connections:
                await _command(client, key, value)

        async def call_many(keys: list[str], value: bytes) -> None:
            pipeline = client.pipeline(transaction=False)
            for key in keys:
                _command(pipeline, key, value)
            await pipeline.execute()

        return Contender(call_many if is_batch else call, self._cpu_clock(server), is_batch)

    async def blocking_redis(self, server: str) -> Contender:
        from redis import Redis

        client = self._stack.enter_context(Redis(**await self._redis_options(server)))
        return Contender(partial(_command, client), self._cpu_clock(server), is_blocking=True)

    async def _sql_pool(self, server: str) -> Any:
        """The rivals share it, because PostgreSQL allows only 100 connections."""
        import asyncpg

        async def skip_reset(_connection: object) -> None:
            """Replaces the query with which the pool would reset a connection after each use."""

        if self._pool is None:
            url, sizes = (
                (await self.postgresql()).url,
                {"min_size": CONNECTIONS, "max_size": CONNECTIONS},
            )
            pool = self._pool = await self._stack.enter_async_context(
                asyncpg.create_pool(url, reset=skip_reset, **sizes)
            )
            columns = "key TEXT PRIMARY KEY, count BIGINT, items TEXT"
            await pool.execute(f"CREATE TABLE counts ({columns})")
            await pool.execute("CREATE TABLE ids (key TEXT, id TEXT, PRIMARY KEY (key, id))")
            size = self.size_of(server)
            items = records(size.value_bytes)
            rows = zip(size.keys, itertools.repeat(json.dumps(items) if items else None))
            await pool.executemany("INSERT INTO counts VALUES ($1, 0, $2)", rows)
        return self._pool

    async def update(self, server: str) -> Contender:
        pool, cpu_s = await self._sql_pool(server), await self._database_clock()
        return Contender(lambda key, _value: pool.fetchval(_UPDATE, key), cpu_s)

    async def transaction(self, server: str) -> Contender:
        pool, cpu_s = await self._sql_pool(server), await self._database_clock()

        async def call(key: str, _value: bytes) -> None:
            async with pool.acquire() as connection, connection.transaction():
                if await connection.fetchval(_INSERT_ID, key, uuid.uuid4().hex):
                    await connection.fetchval(_UPDATE, key)

        return Contender(call, cpu_s)


def _command(redis: Any, key: str, value: bytes) -> Any:
    return redis.set(f"value:{key}", value) if len(value) > _LARGE_BYTES else redis.incr(key)
