"""Measures a planned move of a shard between two executors, and the same move built on etcd.

On the coordinator, an operator requests the move, the executors use the kit, and the nodes keep a
journal. On etcd, one transaction requests the move. The owner sees it in a watch and hands the
shard over in a second transaction, which the new owner sees in its watch. That version uses
etcd's JSON gateway, and does not handle slow or dead executors.

The table shows the time from the request until the new owner starts the shard, and the part of it
in which nobody runs the shard. Shards stop and start instantly; a real service adds its own time.
The run fails if two executors run a shard at once.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from bench.baselines import etcd
from bench.baselines.installed import ETCD
from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.namespaces import NAMESPACE, create_namespace
from bench.samples import Samples
from shard_coordinator import Executor, Operator, Shard
from tests.rig.nodes import running_nodes
from tests.rig.results import percentile

EXECUTOR_NAMES: Final = ("first", "second")
SHARD_COUNT: Final = 20
BETWEEN_MOVES_S: Final = 0.05
"""An executor polls for assignments at most 50 times per second, and a move changes them twice.
Without this delay, the benchmark would measure that rate limit."""
TIMEOUT_S: Final = 30.0

RequestMove = Callable[[str, str], Awaitable[object]]
"""Requests a move. Its arguments are the shard's key and the target executor's name."""


class OwnershipTracker:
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
async def running_coordinator(
    folder: Path, ownership: OwnershipTracker
) -> AsyncIterator[RequestMove]:
    """Run three nodes and two executors, and yield the function that moves a shard."""

    async def start(name: str, shard: Shard) -> None:
        ownership.record_start(name, shard.key)

    async def stop(shard: Shard) -> None:
        ownership.record_stop(shard.key)

    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(running_nodes(folder, has_journal=True))
        await create_namespace(nodes, SHARD_COUNT)
        for name in EXECUTOR_NAMES:
            on_start = partial(start, name)
            await stack.enter_async_context(
                Executor(
                    nodes.urls, namespace=NAMESPACE, name=name, on_start=on_start, on_stop=stop
                )
            )
        operator = await stack.enter_async_context(Operator(nodes.urls))
        yield partial(operator.move_shard, NAMESPACE, reason="bench")


async def run_etcd_executor(
    name: str,
    cluster: etcd.Cluster,
    changes: AsyncIterator[list[etcd.Entry]],
    ownership: OwnershipTracker,
) -> None:
    """Start the shards that etcd assigns to this executor, and hand them over on request.

    A shard's value is `{"owner": NAME}`, with an added `moving_to` while a move is requested.
    """
    async for entries in changes:
        for entry in entries:
            if entry.value["owner"] != name:
                continue
            key = entry.key.removeprefix("/shards/")
            if "moving_to" in entry.value:
                ownership.record_stop(key)
                await cluster.compare_and_swap(entry, {"owner": entry.value["moving_to"]})
            else:
                ownership.record_start(name, key)


@contextlib.asynccontextmanager
async def running_etcd(folder: Path, ownership: OwnershipTracker) -> AsyncIterator[RequestMove]:
    """Run etcd and two executors that watch it, and yield the function that moves a shard."""
    async with etcd.running_cluster(folder) as cluster, asyncio.TaskGroup() as group:

        async def request_move(key: str, target: str) -> None:
            entry = await cluster.get(f"/shards/{key}")
            await cluster.compare_and_swap(entry, entry.value | {"moving_to": target})

        tasks = []
        for name in EXECUTOR_NAMES:
            changes = etcd.watch(cluster.leader_url, "/shards/")
            await anext(changes)  # the first item only confirms that the watch exists
            tasks.append(group.create_task(run_etcd_executor(name, cluster, changes, ownership)))
        for key in range(SHARD_COUNT):
            await cluster.put(f"/shards/{key}", {"owner": EXECUTOR_NAMES[0]})
        yield request_move
        for task in tasks:
            task.cancel()


async def time_moves(
    ownership: OwnershipTracker, request_move: RequestMove, move_count: int
) -> dict[str, float]:
    """Move each shard in turn to the other executor. Return the seconds by row label."""
    keys = [str(number) for number in range(SHARD_COUNT)]
    for key in keys:
        await ownership.wait_until_running(key, EXECUTOR_NAMES)
    request_to_start_s, stop_to_start_s = [], []
    for number in range(move_count):
        await asyncio.sleep(BETWEEN_MOVES_S)
        key = keys[number % SHARD_COUNT]
        target = next(name for name in EXECUTOR_NAMES if name != ownership.owners[key])
        requested_at = time.monotonic()
        await request_move(key, target)
        await ownership.wait_until_running(key, [target])
        request_to_start_s.append(ownership.last_start_at - requested_at)
        stop_to_start_s.append(ownership.last_start_at - ownership.last_stop_at)
    return {
        "From the request to the start, p50": percentile(sorted(request_to_start_s), 0.5),
        "From the stop to the start, p50": percentile(sorted(stop_to_start_s), 0.5),
        "From the stop to the start, longest": max(stop_to_start_s),
    }


async def measure(root: Path, rounds: int, move_count: int) -> Result:
    """Measure the systems in turn, each on new servers in every round."""
    etcd_note = ETCD.caption_note()
    systems = {"Coordinator": running_coordinator}
    if ETCD.is_installed:
        systems[etcd.COLUMN] = running_etcd
    samples, failures = Samples(), []
    for _ in range(rounds):
        for name, running_system in systems.items():
            ownership = OwnershipTracker()
            async with running_system(create_round_folder(root), ownership) as request_move:
                seconds_by_row = await time_moves(ownership, request_move, move_count)
            for row, seconds in seconds_by_row.items():
                samples.add(row, name, seconds, "s")
            failures += ownership.overlaps
    return Result(
        {"handoff": samples.to_table(heading="Planned move")}, failures, notes=[etcd_note]
    )


def main(argv: Sequence[str]) -> int:
    parser = make_parser("handoff", __doc__)
    add_rounds_option(parser)
    parser.add_argument("--moves", type=positive_int, default=100, help="per round (default 100)")
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.moves), as_json=args.json)
