"""Measures a planned move of a shard between two executors, and the same move built on etcd.

On the coordinator, an operator requests the move, the executors use the kit, and the nodes keep a
journal. On etcd, one transaction requests the move. The owner sees it in a watch and hands the
shard over in a second transaction, which the new owner sees in its watch. That version does not
handle slow or dead executors. Shards stop and start instantly; a real service adds its own time.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from bench.cli import Result, add_rounds, make_parser, new_folder, positive, run_benchmark
from bench.namespaces import NAMESPACE, create_namespace
from bench.peers import etcd
from bench.peers.installed import ETCD
from bench.samples import Samples
from shard_coordinator import Executor, Operator, Shard
from tests.rig.nodes import running_nodes
from tests.rig.results import percentile

EXECUTOR_NAMES: Final = ("first", "second")
SHARDS: Final = 20
PAUSE_S: Final = 0.05
"""The delay between moves. The kit polls at most 50 times per second and a move takes two updates,
so back-to-back moves would measure that limit."""
TIMEOUT_S: Final = 30.0

Move = Callable[[str, str], Awaitable[object]]
"""Requests the move of a shard to an executor."""


class Ownership:
    """Where each shard runs, as reported by the executors of either system."""

    def __init__(self) -> None:
        self.owners: dict[str, str] = {}
        self.last_start_at = 0.0
        self.last_stop_at = 0.0
        self.overlaps: list[str] = []
        """A message for each time that two executors ran the same shard."""
        self._started = asyncio.Event()

    def record_start(self, executor: str, key: str) -> None:
        if key in self.owners:
            self.overlaps.append(f"{executor} started shard {key} while {self.owners[key]} ran it")
        self.owners[key], self.last_start_at = executor, time.monotonic()
        self._started.set()

    def record_stop(self, key: str) -> None:
        self.owners.pop(key, None)
        self.last_stop_at = time.monotonic()

    async def wait_until_running(self, key: str, executors: Sequence[str]) -> None:
        """Wait until one of these executors runs the shard."""
        async with asyncio.timeout(TIMEOUT_S):
            while self.owners.get(key) not in executors:
                self._started.clear()
                await self._started.wait()


@contextlib.asynccontextmanager
async def on_coordinator(folder: Path, ownership: Ownership) -> AsyncIterator[Move]:
    """Run three nodes and two executors, and yield the function that moves a shard."""

    async def start(name: str, shard: Shard) -> None:
        ownership.record_start(name, shard.key)

    async def stop(shard: Shard) -> None:
        ownership.record_stop(shard.key)

    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(running_nodes(folder, has_journal=True))
        await create_namespace(nodes, SHARDS)
        for name in EXECUTOR_NAMES:
            on_start = partial(start, name)
            await stack.enter_async_context(
                Executor(
                    nodes.urls, namespace=NAMESPACE, name=name, on_start=on_start, on_stop=stop
                )
            )
        operator = await stack.enter_async_context(Operator(nodes.urls))
        yield partial(operator.move_shard, NAMESPACE, reason="bench")


@contextlib.asynccontextmanager
async def on_etcd(folder: Path, ownership: Ownership) -> AsyncIterator[Move]:
    """Run etcd and two executors that watch it, and yield the function that moves a shard.

    A shard's value is `{"owner": NAME}`, with an added `moving_to` while a move is requested.
    """

    async def run_executor(name: str, changes: AsyncIterator[list[etcd.Entry]]) -> None:
        async for entries in changes:
            for entry in entries:
                key = entry.key.removeprefix("/shards/")
                if entry.value == {"owner": name}:
                    ownership.record_start(name, key)
                elif entry.value["owner"] == name:  # the value also has `moving_to`
                    ownership.record_stop(key)
                    # `cluster` is bound below, before this function first runs.
                    await cluster.replace(entry, {"owner": entry.value["moving_to"]})

    async def move(key: str, target: str) -> None:
        entry = await cluster.get(f"/shards/{key}")
        await cluster.replace(entry, entry.value | {"moving_to": target})

    async with etcd.running_cluster(folder) as cluster, asyncio.TaskGroup() as group:
        tasks = []
        for name in EXECUTOR_NAMES:
            changes = etcd.watch(cluster.leader_url, "/shards/")
            await anext(changes)  # the watch exists
            tasks.append(group.create_task(run_executor(name, changes)))
        for key in range(SHARDS):
            await cluster.put(f"/shards/{key}", {"owner": EXECUTOR_NAMES[0]})
        yield move
        for task in tasks:
            task.cancel()


async def time_moves(ownership: Ownership, move: Move, move_count: int) -> dict[str, float]:
    """Move each shard in turn to the other executor. Return the seconds by row label."""
    keys = [str(number) for number in range(SHARDS)]
    for key in keys:
        await ownership.wait_until_running(key, EXECUTOR_NAMES)
    totals_s, gaps_s = [], []
    for number in range(move_count):
        await asyncio.sleep(PAUSE_S)
        key = keys[number % SHARDS]
        target = next(name for name in EXECUTOR_NAMES if name != ownership.owners[key])
        requested_at = time.monotonic()
        await move(key, target)
        await ownership.wait_until_running(key, [target])
        totals_s.append(ownership.last_start_at - requested_at)
        gaps_s.append(ownership.last_start_at - ownership.last_stop_at)
    return {
        "From the request to the start, p50": percentile(sorted(totals_s), 0.5),
        "From the stop to the start, p50": percentile(sorted(gaps_s), 0.5),
        "From the stop to the start, longest": max(gaps_s),
    }


async def measure(root: Path, rounds: int, move_count: int) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    systems, note = {"Coordinator": on_coordinator}, ETCD.describe()
    if ETCD.is_installed:
        systems["etcd"] = on_etcd
    samples, failures = Samples(), []
    for _ in range(rounds):
        for name, start in systems.items():
            ownership = Ownership()
            async with start(new_folder(root), ownership) as move:
                for label, seconds in (await time_moves(ownership, move, move_count)).items():
                    samples.add(label, name, seconds, "s")
            failures += ownership.overlaps
    return Result({"handoff": samples.table("Planned move")}, failures, [note])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("handoff", __doc__)
    add_rounds(parser)
    parser.add_argument("--moves", type=positive, default=100, help="per round (default 100)")
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.moves), as_json=args.json)
