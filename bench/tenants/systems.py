"""Runs each compared system's servers on loopback, with their data synced to disk.

A database is one server, and gets a replica only for the scene that loses the primary. That replica
is promoted at once, so the databases' figures omit the time to detect the failure.
"""

import asyncio
import contextlib
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import psycopg
from redis.asyncio import Redis

import tests.client.fencing.servers as databases
from bench.baselines.installed import REDIS
from bench.cli import create_round_folder
from bench.tenants.workers.app import LEASE_S, NAMESPACE
from tests.ports import free_ports
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes
from tests.rig.web_servers import wait_for_port

HOST: Final = databases.HOST
OURS: Final = "Ours"


@dataclass(frozen=True, slots=True)
class Servers:
    worker_module: str
    ports: list[int]
    pids: list[int]
    lose_primary: Callable[[], Awaitable[None]]
    worker_environment: Mapping[str, str] = field(default_factory=dict)
    hold_ends_at: float = 0.0
    """Until when the servers assign nothing, because the namespace is new."""


@contextlib.asynccontextmanager
async def running_coordinator(folder: Path, _replica_count: int) -> AsyncIterator[Servers]:
    async with running_nodes(folder, has_journal=True) as nodes:

        async def kill_leader() -> None:
            await nodes.kill(await nodes.wait_for_leader())

        await nodes.create_namespace_with_retries(NAMESPACE)
        ports = [int(url.rpartition(":")[2]) for url in nodes.urls]
        pids = [nodes.pid(name) for name in nodes.names]
        yield Servers("kit", ports, pids, kill_leader, hold_ends_at=time.monotonic() + LEASE_S)


@contextlib.asynccontextmanager
async def running_postgresql(_folder: Path, replica_count: int) -> AsyncIterator[Servers]:
    ports = free_ports(1 + replica_count)
    urls = [f"postgresql://bench:{databases.PASSWORD}@{HOST}:{port}/postgres" for port in ports]
    with (
        databases.folder_and_port(setup=databases.PASSWORD) as (folder, _),
        contextlib.ExitStack() as primary,
        contextlib.ExitStack() as replica,
    ):

        def command(program: str, options: str) -> list[str]:
            return [databases.find_program(program, "postgresql"), *options.split()]

        def start(stack: contextlib.ExitStack, index: int) -> None:
            # The default size of the lock table guarantees fewer than 10,000 locks.
            options = f"-D data{index} -h {HOST} -p {ports[index]} -c max_locks_per_transaction=128"
            argv = [*command("postgres", options), "-k", ""]
            connect = partial(psycopg.connect, urls[index])
            stack.enter_context(databases.running_server(folder, argv, connect, signal.SIGQUIT))

        async def promote_replica() -> None:
            primary.close()
            async with await psycopg.AsyncConnection.connect(urls[1]) as connection:
                await connection.execute("SELECT pg_promote()")

        options = "-D data0 -U bench -A password --pwfile=setup --no-locale --no-sync"
        databases.run_initializer(folder, command("initdb", options))
        start(primary, 0)
        if replica_count:
            options = f"-D data1 -d {urls[0]} --write-recovery-conf --checkpoint=fast --no-sync"
            databases.run_initializer(folder, command("pg_basebackup", options))
            start(replica, 1)
        pid = int((folder / "data0/postmaster.pid").read_text().split()[0])
        environment = {"PGPASSWORD": databases.PASSWORD}
        yield Servers("postgresql_locks", ports, [pid], promote_replica, environment)


@contextlib.asynccontextmanager
async def running_redis(folder: Path, replica_count: int) -> AsyncIterator[Servers]:
    ports = free_ports(1 + replica_count)
    async with Processes(folder) as processes:

        async def start(name: str, port: int, options: str) -> None:
            options += f" --bind {HOST} --port {port} --appendonly yes --appendfsync always"
            data = str(create_round_folder(folder))
            await processes.start(name, [REDIS.path, *options.split(), "--dir", data])
            await wait_for_port(port)

        async def promote_replica() -> None:
            await processes.kill("primary")
            async with Redis(host=HOST, port=ports[1]) as replica:
                await replica.replicaof("NO", "ONE")

        await start("primary", ports[0], "--repl-diskless-sync-delay 0")
        if replica_count:
            await start("replica", ports[1], f"--replicaof {HOST} {ports[0]}")
            async with asyncio.timeout(databases.TIMEOUT_S), Redis(host=HOST, port=ports[0]) as db:
                await db.wait(num_replicas=1, timeout=0)
        yield Servers("redis_locks", ports, processes.pids, promote_replica)


SYSTEMS: Final = {
    OURS: running_coordinator,
    "PostgreSQL": running_postgresql,
    "Redis": running_redis,
}
