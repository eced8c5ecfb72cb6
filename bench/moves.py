"""Measures how long a shard is unavailable when an operator moves it through the HTTP API.

Runs three nodes and four executor
processes that serve shard calls over HTTP. Shards move one at a time while a client calls the owner
continuously, switching to the next owner when rejected. The pause runs from the old owner's last
response to the new owner's first. A real service adds its own time to stop and start a shard. Exits
with 0 only if every move completes, no call fails and no shard is served under
two epochs at once.
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import aiohttp

from bench.cli import Result, make_parser, run_benchmark
from tests.rig.http_fleet import NAMESPACE, HttpFleet
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import (
    Row,
    Spread,
    percentile,
    progress,
    spread,
)
from tests.rig.traffic import Caller

EXECUTORS: Final = 4
SHARDS: Final = 60
POLICY: Final = {
    "lease_ttl_s": 3.0,
    "heartbeat_interval_s": 0.5,
    "initial_hold_s": 0.2,
    "balancer": {"mode": "off"},  # so only the benchmark moves shards
}
BEFORE_S: Final = 0.005
"""How long the owner is called before the move, to warm up the connection."""
MOVED_S: Final = 10.0


@dataclass(slots=True)
class Measurements:
    """The measurements of one run."""

    pauses_s: list[float] = field(default_factory=list)
    orders_s: list[float] = field(default_factory=list)
    """From the move request to the new owner's first response."""
    calls: int = 0
    faults: list[str] = field(default_factory=list)


async def run(folder: Path, moves: int, *, has_journal: bool) -> Result:
    """Run the moves sequentially."""
    result = Measurements()
    async with Processes(folder) as processes:
        fleet = HttpFleet(
            folder,
            processes,
            Nodes(folder, processes, has_journal=has_journal),
            executors=EXECUTORS,
            keys=[f"shard-{number}" for number in range(SHARDS)],
        )
        async with fleet.started(POLICY), aiohttp.ClientSession() as session:
            caller = Caller(fleet.router, session)
            for number in range(moves):
                await one_move(fleet, caller, number, result)
                if (number + 1) % 100 == 0:
                    p50 = percentile(sorted(result.pauses_s), 0.5)
                    progress(f"{number + 1} of {moves} moves  median pause {p50 * 1000:.1f} ms")
    details = {"moves": len(result.pauses_s), "has_journal": has_journal}
    return Result(rows_of(result), details, result.faults, spreads_of(result))


async def one_move(fleet: HttpFleet, caller: Caller, number: int, result: Measurements) -> None:
    """Move one shard to the next executor while calling it continuously."""
    key = fleet.keys[number % len(fleet.keys)]
    owner = fleet.router.owner(key)
    if owner is None:
        result.faults.append(f"{key} has no owner")
        return
    names = fleet.names
    target = names[(names.index(owner.executor) + 1 + number % (len(names) - 1)) % len(names)]
    order: asyncio.Task[object] | None = None
    began_at = time.monotonic()
    requested_at = last_old_at = began_at
    while True:
        now = time.monotonic()
        if now - began_at > MOVED_S:
            result.faults.append(f"{key} did not move to {target} within {MOVED_S:g} s")
            return
        if order is None and now - began_at >= BEFORE_S:
            requested_at = now
            order = asyncio.create_task(
                fleet.operator.move_shard(NAMESPACE, key, target, reason="bench")
            )
        call = await caller.call(key)
        result.calls += 1
        responded_at = time.monotonic()
        if call.error:
            result.faults.append(f"{key}: {call.error}")
        elif call.executor == target:
            break
        elif call.executor == owner.executor and call.epoch == owner.epoch:
            last_old_at = responded_at
        else:
            result.faults.append(f"{key} was served by {call.executor} under {call.epoch}")
    result.pauses_s.append(responded_at - last_old_at)
    result.orders_s.append(responded_at - requested_at)
    if order is not None:
        await order
    if call.epoch <= owner.epoch:
        result.faults.append(f"{key}: epoch {call.epoch} after {owner.epoch}")


def rows_of(result: Measurements) -> list[Row]:
    """Return the pause distribution."""
    pauses, orders = sorted(result.pauses_s), sorted(result.orders_s)
    return [
        Row("pause_p50", percentile(pauses, 0.5), "s"),
        Row("pause_p99", percentile(pauses, 0.99), "s"),
        Row("pause_max", percentile(pauses, 1.0), "s"),
        Row("request_to_response_p50", percentile(orders, 0.5), "s"),
        Row("request_to_response_p99", percentile(orders, 0.99), "s"),
        Row("calls", result.calls, "calls"),
    ]


def spreads_of(result: Measurements) -> list[Spread]:
    """Return the samples of all moves."""
    return [
        spread("move: unavailable", "s", result.pauses_s),
        spread("move: total time", "s", result.orders_s),
    ]


def main(argv: Sequence[str]) -> int:
    parser = make_parser("moves", __doc__)
    parser.add_argument("--moves", type=int, default=1_000, help="number of moves (default 1,000)")
    parser.add_argument("--journal", action="store_true", help="nodes keep a journal on disk")
    args = parser.parse_args(argv)
    return run_benchmark(
        lambda folder: run(folder, max(1, args.moves), has_journal=args.journal), as_json=args.json
    )
