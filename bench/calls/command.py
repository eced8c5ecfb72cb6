"""Measures `Router.ask` beside Redis, gRPC, a program's own HTTP transport and PostgreSQL.

This process calls one server at a time, on uvloop, through kept TLS connections over loopback. A
call takes 100 bytes to one of 1,000 keys, whose owner counts it and returns the count. The figure
is the CPU time for each call, summed over both ends. The contenders take turns in each round.

Redis gets an INCR without the value, or a SET for the large one, from redis-py with hiredis. A
batch has one caller, and all keys. Blocking callers are threads.

A saved change is answered after PostgreSQL has synced it. `ask` changes a value in a `SqlStore`,
and its rival runs a prepared UPDATE with asyncpg, on a connection for each caller. Neither uses TLS
to the database, whose CPU is included. The run fails unless the database has every answered change.

A stored value has a count, and small records up to `--state-bytes`. A large one is 1,000 times that
size, and only a tenth of the keys have one. That of a stream is 10,000 times the size. With `once`,
each call has a new ID. The rival's transaction inserts that ID, and runs the UPDATE.

The workload `rest` calls each key once, waits 5 s, and then reads the owners' CPU over 20 s.

`--streams` and `--messages` name the kinds to measure. Without a name, none is. For each of
`--keys`, 100 messages are due at once, for keys that are `running` or `new`, or 1,000 `waiting`.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.baselines.installed import REDIS
from bench.calls.contenders import Contender, Site, Size
from bench.calls.messages import MESSAGE_KINDS, measure_messages
from bench.calls.stream_ends import Plan
from bench.calls.streams import KINDS, measure_streams
from bench.calls.workloads import (
    CONTENDERS,
    OTHER_SYSTEMS,
    RESTING,
    WITH_DATABASE,
    WORKLOADS,
    Workload,
    size_of,
)
from bench.cli import Result, add_rounds_option, make_parser, positive_int, run_benchmark
from bench.samples import Samples
from bench.web.stores import read_saved_counts
from tests.rig.results import Table, print_progress
from tests.rig.web_servers import run_servers

_REST: Final = "rest"
_STATE_BYTES: Final = 10  # only the count
_OWNER_CPU: Final = "Our owner's CPU"


class Turn(NamedTuple):
    """One contender's figures in one round."""

    calls: int
    caller_us: float
    server_us: float
    database_us: float  # behind the server
    per_s: float

    @property
    def cpu_us(self) -> float:
        return self.caller_us + self.server_us + self.database_us


async def take_turn(
    contender: Contender, workload: Workload, keys: Sequence[str], seconds: float
) -> Turn:
    """Call until the time is over. A turn of no time calls every key."""
    least = 1 if seconds or contender.is_batch else math.ceil(len(keys) / workload.callers)
    call, value, now = contender.call, bytes(workload.value_bytes), time.perf_counter
    targets: Iterator[Any] = itertools.cycle([keys] if contender.is_batch else keys)

    async def call_in_task() -> int:
        count = 0
        while now() < ends_at or count < least:
            await call(next(targets), value)
            count += 1
        return count

    def call_in_thread() -> int:
        count = 0
        while now() < ends_at or count < least:
            call(next(targets), value)
            count += 1
        return count

    with ThreadPoolExecutor(workload.callers) as threads:
        in_thread = partial(asyncio.get_running_loop().run_in_executor, threads, call_in_thread)
        start = in_thread if contender.is_blocking else call_in_task
        database_before_s = contender.database_cpu_s()
        server_before_s, own_before_s = contender.server_cpu_s(), time.process_time()
        ends_at = now() + seconds
        counts = await asyncio.gather(*(start() for _ in range(workload.callers)))
        own_s, elapsed_s = time.process_time() - own_before_s, now() - ends_at + seconds
    server_s = contender.server_cpu_s() - server_before_s
    calls = sum(counts) * (len(keys) if contender.is_batch else 1)
    database_s = contender.database_cpu_s() - database_before_s
    own_us, server_us, database_us = (one / calls * 1e6 for one in (own_s, server_s, database_s))
    return Turn(calls, own_us, server_us, database_us, calls / elapsed_s)


class Calls:
    """Runs the workloads, and collects their figures."""

    def __init__(self, site: Site, only: Collection[str], rounds: int, seconds: float) -> None:
        self._site, self._only, self._rounds, self._seconds = site, only, rounds, seconds
        self._ratios, self._costs = Samples(), Samples()
        self._started: Final[dict[str, Contender]] = {}
        self._answered: Final = Counter[str]()  # saved changes, by their server

    def _names(self, workload: Workload) -> list[str]:
        return [name for name in workload.contenders if name in self._only]

    def servers_of(self, workloads: Sequence[Workload]) -> set[str]:
        return {CONTENDERS[name].server for one in workloads for name in self._names(one)}

    async def measure(self, workloads: Sequence[Workload]) -> None:
        for position, workload in enumerate(workloads):
            print_progress(workload.label)
            names = self._names(workload)
            for name in names:
                if name not in self._started:
                    way = CONTENDERS[name]
                    self._started[name] = await way.start(self._site, way.server)
                await self._turn(name, workload, 0.0)  # opens the connections, and loads the keys
            for _ in range(self._rounds):
                turns = {name: await self._turn(name, workload, self._seconds) for name in names}
                self._add_round(workload, turns)
            await self._site.end_executors(but=self.servers_of(workloads[position + 1 :]))

    async def _turn(self, name: str, workload: Workload, seconds: float) -> Turn:
        way = CONTENDERS[name]
        keys = self._site.size_of(way.server).keys
        turn = await take_turn(self._started[name], workload, keys, seconds)
        if way.saves:
            self._answered[way.server] += turn.calls
        return turn

    def _add_round(self, workload: Workload, turns: dict[str, Turn]) -> None:
        if not turns.keys().isdisjoint(workload.others):
            for name, turn in turns.items():
                self._costs.add(CONTENDERS[name].label, workload.label, turn.cpu_us)
        for label, (name, rival) in workload.rows.items():
            if name not in turns or rival not in turns:
                continue
            ours, theirs = turns[name], turns[rival]
            row = label.format(_bytes_text(self._site.size_of(CONTENDERS[name].server).value_bytes))
            add = partial(self._ratios.add, row)
            self._ratios.set_text(row, "Rival", CONTENDERS[rival].label)
            add("Our CPU ÷ theirs", ours.cpu_us / theirs.cpu_us)
            if CONTENDERS[rival].server in OTHER_SYSTEMS:
                self._ratios.set_text(row, "Only the owners'", "")
            else:
                add("Only the owners'", ours.server_us / theirs.server_us)
            add("Our rate ÷ theirs", ours.per_s / theirs.per_s)
            add("Our caller's CPU", ours.caller_us, "µs")
            add(_OWNER_CPU, ours.server_us, "µs")
            add("Our rate", ours.per_s, "/s")

    async def measure_rest(self) -> None:
        """One long period, because the median of short ones could miss work that is rare."""
        print_progress("At rest")
        clocks = {}
        for server in RESTING:
            owner, size = await self._site.ask_stored(server), self._site.size_of(server)
            await take_turn(owner, WORKLOADS["saved"], size.keys, 0.0)
            row = f"{size.key_count:,} shards of {_bytes_text(size.value_bytes)} at rest"
            clocks[row] = owner.server_cpu_s
        await asyncio.sleep(6.25 * self._seconds)
        before_s = {row: cpu_s() for row, cpu_s in clocks.items()}
        await asyncio.sleep(period_s := 25 * self._seconds)
        for row, cpu_s in clocks.items():
            percent = (cpu_s() - before_s[row]) / period_s * 100
            self._ratios.add(row, _OWNER_CPU, percent, "% of a core")
        await self._site.end_executors()

    async def failures(self) -> list[str]:
        found = []
        for table, count in self._answered.items():
            saved = sum(read_saved_counts(await self._site.postgresql(), table).values())
            if saved != count:
                found.append(f"{count:,} changes were answered, but PostgreSQL has {saved:,}")
        return found

    def tables(self) -> dict[str, Table]:
        both = {"calls": self._ratios.to_table(), "calls-costs": self._costs.to_table("CPU in µs")}
        return {name: table for name, table in both.items() if table.lines}


def _bytes_text(size: int) -> str:
    return f"{size} B" if size < 1000 else f"{size / 1000:,g} KB"


async def measure(
    folder: Path,
    workloads: Sequence[str],
    only: Collection[str],
    *,
    rounds: int,
    seconds: float,
    key_count: int,
    state_bytes: int = _STATE_BYTES,
    has_costs: bool = True,
    streams: Sequence[str] = (),
    messages: Sequence[str] = (),
) -> Result:
    chosen = [workload for name, workload in WORKLOADS.items() if name in workloads]
    if not has_costs:
        chosen = [workload._replace(others=()) for workload in chosen]
    async with run_servers(folder) as servers, contextlib.AsyncExitStack() as stack:
        await servers.start_dev_node()
        site = Site(servers, stack, partial(size_of, base=Size(key_count, state_bytes)))
        calls = Calls(site, only, rounds, seconds)
        if messages or _REST in workloads or calls.servers_of(chosen) & WITH_DATABASE:
            await site.postgresql()
        await calls.measure(chosen)
        if _REST in workloads:
            await calls.measure_rest()
        failures, found = await calls.failures(), calls.tables()
        if streams:
            items = math.ceil(25 * seconds)
            plan = Plan(rounds, items, 10 * key_count, value_bytes=10_000 * state_bytes)
            found["streams"] = await measure_streams(servers, streams, plan)
        if messages:
            database = await site.postgresql()
            found["messages"] = await measure_messages(servers, database, messages, key_count)
    return Result(found, failures=failures, notes=[REDIS.caption_note()])


def main(argv: Sequence[str]) -> int:
    parser = make_parser("calls", __doc__)
    add_rounds_option(parser, default=5)
    parser.add_argument("--seconds", type=float, default=0.8, help="of each turn; default 0.8")
    parser.add_argument("--keys", type=positive_int, default=1000, help="default 1000")
    parser.add_argument("--state-bytes", type=positive_int, default=_STATE_BYTES, help="default 10")
    workloads = [*WORKLOADS, _REST]
    parser.add_argument("--workloads", nargs="*", choices=workloads, default=workloads)
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--no-costs", action="store_true", help="only the contenders with a rival")
    parser.add_argument("--streams", nargs="*", choices=KINDS, default=list(KINDS))
    parser.add_argument("--messages", nargs="*", choices=MESSAGE_KINDS, default=MESSAGE_KINDS)
    args = parser.parse_args(argv)
    run = partial(
        measure,
        workloads=args.workloads,
        only=args.only,
        has_costs=not args.no_costs,
        rounds=args.rounds,
        seconds=args.seconds,
        key_count=args.keys,
        state_bytes=args.state_bytes,
        streams=args.streams,
        messages=args.messages,
    )
    return run_benchmark(run, as_json=args.json)
