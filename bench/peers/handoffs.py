"""Measures the latency and server CPU cost of moving a shard between two executors.

Moves run one at a time: the request is sent, the old owner releases the shard, and the new owner is
notified. We use an operator move and the client kit. With etcd, one transaction requests the move,
the old owner sees it in a watch and hands off in a second, and the new owner sees that in its
watch. The etcd version does not handle slow or dead executors, whereas ours waits for leases and
reports the reason.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import aiohttp

from bench.api import target
from bench.peers import etcd
from bench.peers.installed import unavailable_peers
from shard_coordinator import Executor, Operator, Shard
from tests.rig.cpu import cpu_s
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, lower_is_better, progress

EXECUTORS: Final = ("executor-0", "executor-1")
SHARDS: Final = 20
MOVES: Final = 200
REST_S: Final = 0.05
"""The delay between moves. The client kit polls at most 50 times per second and a move takes two
updates, so back-to-back moves would measure that limit."""
MOVED_S: Final = 10.0
NAMESPACE: Final = "moved"

Move = Callable[[str, str], Awaitable[None]]
"""Move this shard to this executor."""


class Starts:
    """Shard starts reported by the executors of either system."""

    def __init__(self) -> None:
        self.owners: dict[str, str] = {}
        self._changed = asyncio.Event()

    def note(self, key: str, executor: str) -> None:
        """Record that an executor may start a shard."""
        self.owners[key] = executor
        self._changed.set()

    async def until(self, key: str, executor: str) -> None:
        """Wait until the executor starts the shard. Raises TimeoutError."""
        await self._until(lambda: self.owners.get(key) == executor)

    async def until_all(self) -> None:
        """Wait until every shard runs somewhere; raises TimeoutError."""
        await self._until(lambda: len(self.owners) == SHARDS)

    async def _until(self, holds: Callable[[], bool]) -> None:
        async with asyncio.timeout(MOVED_S):
            while not holds():
                self._changed.clear()
                await self._changed.wait()


@dataclass(frozen=True, slots=True)
class Served:
    """Servers, and two executors that own all shards."""

    starts: Starts
    pids: list[int]
    move: Move


@dataclass(frozen=True, slots=True)
class Moved:
    """The results of one round."""

    move_s: float
    """The median time from the request to the start on the new owner."""
    cpu_s: float
    """CPU time per move across all servers."""


@asynccontextmanager
async def ours(folder: Path) -> AsyncIterator[Served]:
    """Start three in-memory nodes and two client kit executors."""
    async with Processes(folder) as processes, AsyncExitStack() as stack:
        nodes = Nodes(folder, processes)
        stack.push_async_callback(nodes.close)
        await nodes.start_all()
        space = {"kind": "fixed", "shard_count": SHARDS, "policy": target.POLICY}
        await target.request_ok(nodes, "PUT", f"/v1/namespaces/{NAMESPACE}", space)
        starts = Starts()
        for name in EXECUTORS:
            executor = Executor(
                nodes.urls,
                namespace=NAMESPACE,
                name=name,
                on_start=_recording(starts, name),
                on_stop=_nothing,
            )
            await stack.enter_async_context(executor)
        operator = Operator(nodes.urls)
        stack.push_async_callback(operator.close)
        await starts.until_all()

        async def move(key: str, executor: str) -> None:
            await operator.move_shard(NAMESPACE, key, executor, reason="bench.peers")

        pids = processes.pids
        yield Served(starts, pids, move)


def _recording(starts: Starts, name: str) -> Callable[[Shard], Awaitable[None]]:
    async def on_start(shard: Shard) -> None:
        starts.note(shard.key, name)

    return on_start


async def _nothing(shard: Shard) -> None:
    """Release the shard immediately."""


class EtcdExecutor:
    """An executor that watches all shards, hands off outgoing ones and starts incoming ones."""

    def __init__(self, name: str, url: str, session: aiohttp.ClientSession, starts: Starts) -> None:
        self._name = name
        self._url = url
        self._session = session
        self._starts = starts

    async def watch(self, is_watching: asyncio.Event) -> None:
        """Process watch events until cancelled."""
        request = etcd.watch("/shards/")
        waiting = aiohttp.ClientTimeout(total=None)
        async with self._session.post(
            f"{self._url}{request.path}", data=request.body, timeout=waiting
        ) as response:
            response.raise_for_status()
            async for line in response.content:
                result = json.loads(line)["result"]
                if result.get("created"):
                    is_watching.set()
                for event in result.get("events", ()):
                    await self._on_event(event["kv"])

    async def _on_event(self, pair: dict[str, str]) -> None:
        record = etcd.decode_json(pair["value"])
        key = etcd.decode(pair["key"])
        if "to" in record and record["owner"] == self._name:
            handed = {"owner": record["to"]}
            await swap(self._session, self._url, key, int(pair["mod_revision"]), handed)
        elif "to" not in record and record["owner"] == self._name:
            self._starts.note(key.removeprefix("/shards/"), self._name)


async def swap(
    session: aiohttp.ClientSession, url: str, key: str, revision: int, record: dict[str, str]
) -> None:
    """Write the key if it is unchanged since that revision. Raises on a conflict."""
    request = etcd.swap(key, revision, record)
    async with session.post(f"{url}{request.path}", data=request.body) as response:
        response.raise_for_status()
        if not (await response.json()).get("succeeded"):
            raise RuntimeError(f"conflicting write to {key}")


@asynccontextmanager
async def of_etcd(folder: Path) -> AsyncIterator[Served]:
    """Start three etcd nodes and two watching executors. Requests go to the leader."""
    async with Processes(folder) as processes, aiohttp.ClientSession() as session:
        url, *_ = await etcd.start(folder, processes)
        starts = Starts()
        async with asyncio.TaskGroup() as group:
            tasks = []
            for name in EXECUTORS:
                is_watching = asyncio.Event()
                executor = EtcdExecutor(name, url, session, starts)
                tasks.append(group.create_task(executor.watch(is_watching)))
                await is_watching.wait()
            for number in range(SHARDS):
                await swap(session, url, f"/shards/{number}", 0, {"owner": EXECUTORS[0]})
                await starts.until(str(number), EXECUTORS[0])

            async def move(key: str, executor: str) -> None:
                record, revision = await _read(session, url, f"/shards/{key}")
                ordered = {"owner": record["owner"], "to": executor}
                await swap(session, url, f"/shards/{key}", revision, ordered)

            pids = processes.pids
            yield Served(starts, pids, move)
            for task in tasks:
                task.cancel()


async def _read(session: aiohttp.ClientSession, url: str, key: str) -> tuple[dict[str, str], int]:
    request = etcd.get(key)
    async with session.post(f"{url}{request.path}", data=request.body) as response:
        response.raise_for_status()
        body: dict[str, Any] = await response.json()
    (pair,) = body["kvs"]
    return etcd.decode_json(pair["value"]), int(pair["mod_revision"])


async def moved(served: Served) -> Moved:
    """Move each shard in turn to the other executor."""
    took_s: list[float] = []
    before_s = cpu_s(served.pids)  # includes the pauses, when a move's follow-up work runs
    for number in range(MOVES):
        await asyncio.sleep(REST_S)
        key = str(number % SHARDS)
        first, second = EXECUTORS
        to = second if served.starts.owners[key] == first else first
        requested_at = time.monotonic()
        await served.move(key, to)
        await served.starts.until(key, to)
        took_s.append(time.monotonic() - requested_at)
    return Moved(median(took_s), (cpu_s(served.pids) - before_s) / MOVES)


System = Callable[[Path], AbstractAsyncContextManager[Served]]
SYSTEMS: Final[dict[str, System]] = {"ours": ours, "etcd_http": of_etcd}


async def run(folder: Path, rounds: int) -> dict[str, list[Moved]]:
    """Run all rounds, alternating between the systems."""
    result: dict[str, list[Moved]] = {}
    for number in range(rounds):
        for name, system in SYSTEMS.items():
            if name in unavailable_peers():
                continue
            at = folder / f"moved-{name}-{number}"
            at.mkdir()
            async with system(at) as served:
                move = await moved(served)
            result.setdefault(name, []).append(move)
            progress(
                f"round {number + 1}  {name:9} a move takes {move.move_s * 1e3:6.1f} ms,"
                f" {move.cpu_s * 1e3:6.2f} ms server CPU"
            )
    return result


def rows_of(result: dict[str, list[Moved]], names: dict[str, str]) -> list[Row]:
    """Compare our medians over all rounds with etcd's."""
    rows = []
    for peer, theirs in result.items():
        if peer == "ours":
            continue
        for field, label in (("move_s", "move"), ("cpu_s", "move_processor_time")):
            our_value = median(getattr(one, field) for one in result["ours"])
            peer_value = median(getattr(one, field) for one in theirs)
            rows.append(lower_is_better(f"{label}_{peer}", our_value, "s", names[peer], peer_value))
    return rows
