"""Measures `Router.ask` beside Redis, gRPC, a program's own HTTP transport and PostgreSQL.

This process calls one server at a time, on uvloop, through kept TLS connections over loopback. A
call takes a value to one of 1,000 keys, whose owner counts it and returns the count. The figure is
the CPU time for each call, summed over both ends. The contenders take turns in each round.

Redis gets an INCR without the value, or a SET for the large one, from redis-py with hiredis. A
batch has one caller, and all keys. Blocking callers are threads.

A saved change is answered after PostgreSQL has synced it. `ask` changes a value in a `SqlStore`,
and its rival runs a prepared UPDATE with asyncpg, on a connection for each caller. Neither uses TLS
to the database, whose CPU is included. The run fails unless the database has every answered change.

With `once`, each call has a new ID. The rival's transaction inserts that ID, and runs the UPDATE.

`--streams` and `--messages` name the kinds to measure. Without a name, none is. For each of
`--keys`, 100 messages are due at once, for keys that are `running` or `new`, or 1,000 `waiting`.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench.baselines.installed import REDIS
from bench.calls.contenders import Contender, Site
from bench.calls.messages import MESSAGE_KINDS, measure_messages
from bench.calls.stream_ends import Plan
from bench.calls.streams import KINDS, measure_streams
from bench.cli import Result, add_rounds_option, make_parser, positive_int, run_benchmark
from bench.samples import Samples
from bench.web.stores import read_saved_counts
from tests.rig.web_servers import run_servers

CONTENDERS: Final[dict[str, tuple[str, Callable[[Site], Awaitable[Contender]]]]] = {
    "ask": ("`ask`", Site.ask),
    "recorded": ("`ask`, with a `LoadRecorder`", partial(Site.ask, owner="recorded")),
    "plain": ("`ask`, to a `blocking.Executor`", partial(Site.ask, owner="threads")),
    "redis": ("Redis", Site.redis),
    "grpc": ("grpc.aio", Site.grpc),
    "call": ("`call` with aiohttp", Site.call),
    "blocking": ("`blocking.Router.ask`", Site.blocking_ask),
    "blocking-redis": ("Redis, blocking", Site.blocking_redis),
    "many": ("`ask_many`", Site.ask_many),
    "blocking-many": ("`blocking.Router.ask_many`", partial(Site.blocking_ask, is_batch=True)),
    "receive": ("`call_many` and `receive`", Site.call_many),
    "pipeline": ("A Redis pipeline", partial(Site.redis, is_batch=True)),
    "saved": ("`ask`, with a `SqlStore`", Site.ask_and_save),
    "update": ("An `UPDATE` for each", Site.update),
    "once": ("`ask`, with `once`", Site.ask_once),
    "transaction": ("A transaction for each", Site.transaction),
}
"""The label of each, and the function that starts it."""


class Workload(NamedTuple):
    label: str
    callers: int
    value_bytes: int
    contenders: Sequence[str]
    """The first is ours, and is compared with the second."""


_SINGLE: Final = ("ask", "redis", "grpc", "call", "recorded", "plain")
_BLOCKING: Final = ("blocking", "blocking-redis")
WORKLOADS: Final = {
    "one": Workload("100 B, one caller", 1, 100, _SINGLE + _BLOCKING),
    "64": Workload("100 B, 64 callers", 64, 100, _SINGLE + _BLOCKING),
    "1000": Workload("100 B, 1,000 callers", 1000, 100, _SINGLE),
    "large": Workload("100 KB, 64 callers", 64, 100_000, _SINGLE),
    "batch": Workload("100 B, a batch", 1, 100, ("many", "pipeline", "blocking-many", "receive")),
    "saved": Workload("A saved change, 64 callers", 64, 100, ("saved", "update")),
    "once": Workload("With `once`, 64 callers", 64, 100, ("once", "transaction")),
}


class Turn(NamedTuple):
    """One contender's figures in one round."""

    calls: int
    caller_us: float
    server_us: float
    per_s: float

    @property
    def cpu_us(self) -> float:
        return self.caller_us + self.server_us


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
        server_before_s, own_before_s = contender.server_cpu_s(), time.process_time()
        ends_at = now() + seconds
        counts = await asyncio.gather(*(start() for _ in range(workload.callers)))
        own_s, elapsed_s = time.process_time() - own_before_s, now() - ends_at + seconds
    server_s = contender.server_cpu_s() - server_before_s
    calls = sum(counts) * (len(keys) if contender.is_batch else 1)
    return Turn(calls, own_s / calls * 1e6, server_s / calls * 1e6, calls / elapsed_s)


class Tables:
    def __init__(self) -> None:
        self.ratios, self.costs = Samples(), Samples()

    def add_round(self, workload: Workload, turns: dict[str, Turn]) -> None:
        for name, turn in turns.items():
            self.costs.add(CONTENDERS[name][0], workload.label, turn.cpu_us)
        if not turns.keys() >= set(workload.contenders[:2]):
            return
        ours, theirs = (turns[name] for name in workload.contenders[:2])
        add = partial(self.ratios.add, workload.label)
        self.ratios.set_text(workload.label, "Rival", CONTENDERS[workload.contenders[1]][0])
        add("Our CPU ÷ theirs", ours.cpu_us / theirs.cpu_us)
        add("Our rate ÷ theirs", ours.per_s / theirs.per_s)
        add("Our caller's CPU", ours.caller_us, "µs")
        add("Our owner's CPU", ours.server_us, "µs")
        add("Our rate", ours.per_s, "/s")


async def measure(
    folder: Path,
    workloads: Sequence[Workload],
    only: Sequence[str],
    *,
    rounds: int,
    seconds: float,
    key_count: int,
    streams: Sequence[str] = (),
    messages: Sequence[str] = (),
) -> Result:
    keys, tables, answered = [str(number) for number in range(key_count)], Tables(), Counter[str]()
    names = [name for name in only if any(name in one.contenders for one in workloads)]
    async with run_servers(folder) as servers, contextlib.AsyncExitStack() as stack:
        await servers.start_dev_node()
        site = Site(servers, stack, keys)
        if messages or not {"saved", "update", "once", "transaction"}.isdisjoint(names):
            await site.postgresql()
        contenders = {name: await CONTENDERS[name][1](site) for name in names}
        for number, workload in itertools.product(range(rounds + 1), workloads):
            turns = {
                name: await take_turn(contender, workload, keys, seconds if number else 0.0)
                for name, contender in contenders.items()
                if name in workload.contenders
            }
            answered.update({name: turns[name].calls for name in turns.keys() & {"saved", "once"}})
            if number:  # the first round opens the connections, and loads the keys
                tables.add_round(workload, turns)
        failures = [
            f"{count:,} changes were answered, but PostgreSQL has {saved:,}"
            for name, count in answered.items()
            if (saved := sum(read_saved_counts(await site.postgresql(), name).values())) != count
        ]
        found = (
            {"calls": tables.ratios.to_table(), "calls-costs": tables.costs.to_table("CPU in µs")}
            if workloads
            else {}
        )
        if streams:
            plan = Plan(rounds, items=math.ceil(25 * seconds), open_streams=10 * key_count)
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
    parser.add_argument("--workloads", nargs="*", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--streams", nargs="*", choices=KINDS, default=list(KINDS))
    parser.add_argument("--messages", nargs="*", choices=MESSAGE_KINDS, default=MESSAGE_KINDS)
    args = parser.parse_args(argv)
    run = partial(
        measure,
        workloads=[WORKLOADS[name] for name in args.workloads],
        only=args.only,
        rounds=args.rounds,
        seconds=args.seconds,
        key_count=args.keys,
        streams=args.streams,
        messages=args.messages,
    )
    return run_benchmark(run, as_json=args.json)
