"""Runs nodes, executors and web workers as processes, and scrapes the nodes as Prometheus would."""

import asyncio
import contextlib
import itertools
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import aiohttp
import msgspec

from shard_coordinator import Operator
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.wire.hashing import shard_for
from tests.client.cli_run import CommandResult, run_shardctl
from tests.client.fencing.servers import postgresql
from tests.ports import free_port
from tests.rig.link import Link
from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses
from tests.system.faults.executor import Behaviour
from tests.system.faults.recording import Recording
from tests.waiting import until

NAMESPACE = "orders"
SHARDS = 12
KEYS = [str(number) for number in range(SHARDS)]
POLICY = {"lease_ttl_s": 5, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}
BALANCER = {"interval_s": 1}
WAIT_S = 120


class Site:
    """One cluster with the namespace `orders`. Executors are e1, e2 and so on, and workers w1."""

    def __init__(self, folder: Path, processes: Processes, nodes: NodeProcesses, stack) -> None:
        self.folder, self.processes, self.nodes = folder, processes, nodes
        self.recording = Recording()
        self.operator = Operator(nodes.urls, token=nodes.token, tls=nodes.tls)
        self.links: dict[str, Link] = {}
        self.ports: dict[str, int] = {}
        self._stack: contextlib.AsyncExitStack = stack
        self._database: dict | None = None
        stack.push_async_callback(self.operator.close)

    def repeat(self, action: Callable[[], Awaitable], every_s: float) -> asyncio.Task:
        """Repeat an action until the row ends. Its requests may fail."""

        async def run():
            while True:
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    await action()
                await asyncio.sleep(every_s)

        task = asyncio.create_task(run())
        self._stack.push_async_callback(cancel_tasks, [task])
        return task

    # Monitoring

    async def scrape(self) -> None:
        async def metrics_of(node):
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                return (await self.nodes.request_node(node, "GET", "/metrics"))[1].decode()

        responses = await asyncio.gather(*map(metrics_of, self.nodes.names))
        self.recording.add(dict(zip(self.nodes.names, responses, strict=True)))

    async def wait_for_scrapes(self, count: int) -> None:
        total = len(self.recording.scrapes) + count
        await until(lambda: len(self.recording.scrapes) >= total, WAIT_S)

    async def wait_for_series(self, pattern: str) -> None:
        await until(lambda: self.recording.has(pattern), WAIT_S)

    async def check(self) -> CommandResult:
        """Run `shardctl cluster check`."""
        options = ["--endpoints", ",".join(self.nodes.urls)]
        if self.nodes.ca_file:
            options += ["--ca-file", self.nodes.ca_file]
        if self.nodes.token:
            (self.folder / "token").touch(0o600)
            (self.folder / "token").write_text(self.nodes.token)
            options += ["--token-file", str(self.folder / "token")]
        return await asyncio.to_thread(run_shardctl, *options, "cluster", "check")

    async def wait_for_check(self, words: str = "OK: ") -> CommandResult:
        """Repeat the check until its output has these words."""
        deadline = asyncio.get_running_loop().time() + WAIT_S
        while words not in (result := await self.check()).out:
            assert asyncio.get_running_loop().time() < deadline, f"no {words!r} in {result.out!r}"
            await asyncio.sleep(0.5)
        return result

    def set_defect(self, node: str, defect: str) -> Path:
        """Give the node a defect, until the returned file is deleted."""
        path = self.folder / f"{node}.{defect}"
        path.touch()
        return path

    # Executors

    async def create_namespace(self, **policy) -> None:
        policy = POLICY | policy | {"balancer": BALANCER | policy.get("balancer", {})}
        await self.operator.create_namespace(
            NAMESPACE, kind="fixed", shard_count=SHARDS, policy=policy
        )

    async def start_fleet(self, size: int, behaviour: Behaviour | None = None, **policy) -> None:
        """Create the namespace, and wait until its executors share the shards and all is well."""
        await self.create_namespace(**policy)
        names = [f"e{number + 1}" for number in range(size)]
        for name in names:
            self.set_behaviour(name, behaviour or Behaviour())
            await self.start_executor(name)
        await self.wait_for_owners(names)
        await until(self._are_all_running, WAIT_S)
        await self.wait_for_check()

    def set_behaviour(self, name: str, behaviour: Behaviour) -> None:
        (self.folder / "next.json").write_bytes(msgspec.json.encode(behaviour))
        (self.folder / "next.json").replace(self.folder / f"{name}.json")

    async def start_executor(self, name: str, **options) -> None:
        path = self.folder / f"{name}.json"
        if not path.exists():
            self.set_behaviour(name, Behaviour())
        await self._start(name, "executor", [str(path)], options | {"capacity": 1.0})

    async def _start(self, name: str, program: str, arguments: list[str], options: dict) -> None:
        options |= {"endpoints": self.nodes.urls, "namespace": NAMESPACE}
        options |= {"name": name, "host": name}
        # Workers number themselves by lock files in TMPDIR, which tests must not share.
        python = ["/usr/bin/env", f"TMPDIR={self.folder}", sys.executable]
        command = [*python, "-m", f"tests.system.faults.{program}", *arguments]
        await self.processes.start(name, [*command, json.dumps(options)])

    async def owners(self) -> dict[str, str | None]:
        """The owner of each shard."""
        return {shard["key"]: shard["executor"] for shard in await self._read_shards()}

    async def _are_all_running(self) -> bool:
        return all(shard["health"] == "running" for shard in await self._read_shards())

    async def _read_shards(self) -> list[dict]:
        await asyncio.sleep(0.25)  # callers poll, and must not keep the node busy
        path = f"/v1/namespaces/{NAMESPACE}/shards"
        return json.loads(await self.nodes.request_leader("GET", path))["shards"]

    async def keys_of(self, name: str) -> list[str]:
        return [key for key, owner in (await self.owners()).items() if owner == name]

    async def has_only(self, name: str, keys: list[str]) -> bool:
        return await self.keys_of(name) == keys

    async def wait_for_owners(self, names) -> None:
        """Wait until every shard has one of these owners, and each of them has a shard."""

        async def are_owners():
            return set((await self.owners()).values()) == set(names)

        await until(are_owners, WAIT_S)

    # Web workers

    async def start_web_fleet(self) -> None:
        """Start PostgreSQL and the workers w1 and w2, and read a new key five times a second."""
        await self.create_namespace()
        self._database = self._stack.enter_context(postgresql())
        for name in ("w1", "w2"):
            await self.start_worker(name)
        await self.wait_for_owners(["w1-0", "w2-0"])
        await until(self.are_workers_ready, WAIT_S)
        numbers = itertools.count()
        for _ in range(5):
            self.repeat(lambda: self.call("w1", "GET", f"/count/new{next(numbers)}"), every_s=1)
        await self.wait_for_check()

    async def find_key(self, executor: str) -> tuple[str, str]:
        """Return a key that this executor serves, and the key's shard."""
        shards = await self.keys_of(executor)
        keys = (f"k{number}" for number in itertools.count())
        return next((k, shard) for k in keys if (shard := shard_for(k, SHARDS)) in shards)

    async def start_worker(self, name: str, *, password: str = "", **options) -> None:
        login = self._database
        link = self.links[name] = Link(login["port"])
        server = await asyncio.start_server(link.relay, "127.0.0.1", 0)
        self._stack.push_async_callback(_close_relay, server, link)
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        url = f"postgresql://{login['user']}:{password or login['password']}@{address}/fence"
        self.ports[name] = free_port()
        options |= {"shard_count": SHARDS}
        await self._start(name, "web_worker", [str(self.ports[name]), url], options)

    async def call(self, worker: str, method: str, path: str) -> int:
        """Send a request to a worker, and return the status, or 0 without a response."""
        url = f"http://127.0.0.1:{self.ports[worker]}{path}"
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            return (await self.nodes.request(method, url, timeout_s=30))[0]
        return 0

    async def are_workers_ready(self) -> bool:
        return {await self.call(name, "GET", "/ready") for name in self.ports} == {200}


async def _close_relay(server: asyncio.Server, link: Link) -> None:
    server.close()
    link.refuse()
    await asyncio.sleep(0.05)  # lets the relay's tasks see that their sockets have closed


@contextlib.asynccontextmanager
async def running_site(folder: Path, size: int = 1, **options) -> AsyncIterator[Site]:
    """Run `size` nodes with journals. `options` are those of `Nodes`."""
    program = ("-m", "tests.system.faults.node")
    async with contextlib.AsyncExitStack() as stack:
        processes = await stack.enter_async_context(Processes(folder))
        nodes = NodeProcesses(folder, processes, size, has_journal=True, program=program, **options)
        site = Site(folder, processes, await stack.enter_async_context(nodes), stack)
        await site.wait_for_check()
        site.repeat(site.scrape, every_s=1)
        await site.wait_for_scrapes(1)
        yield site
