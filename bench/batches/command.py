"""Measures `call_many` beside a loop of `call`, and beside grouping by hand with `router.owner`.

Three nodes and four executors run in processes of their own, so the CPU time is the sender's.
New keys are created and delivered over HTTP. The loop of `call` gets a sample of new keys, because
each takes a round trip. Known keys go to a function that takes them at once, so that the network
does not hide the cost of routing.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

import aiohttp

from bench.cli import (
    Result,
    add_rounds_option,
    create_round_folder,
    make_parser,
    positive_int,
    run_benchmark,
)
from bench.namespaces import NAMESPACE, TIMEOUT_S, create_namespace
from bench.samples import Samples
from coordinator.demo.ports import free_ports
from shard_coordinator import Misdirected, Operator, Owner, Router
from tests.rig.nodes import running_nodes
from tests.rig.web_servers import run_servers

EXECUTORS: Final = 4
LOOP_KEYS_MAX: Final = 500
KNOWN_KEYS_MIN: Final = 50_000  # a smaller call is repeated, because its time is too short to read
REPEATS: Final = 5

type Items = dict[str, int]
type Send = Callable[[str, Items], Awaitable[list[Any]]]
type Method = Callable[[Router, Items, Send], Awaitable[Iterable[str]]]


async def with_call_many(router: Router, items: Items, send: Send) -> Iterable[str]:
    return (await router.call_many(items, send, timeout_s=TIMEOUT_S)).delivered


async def with_loop_of_call(router: Router, items: Items, send: Send) -> Iterable[str]:
    async def send_one(owner: Owner) -> str:
        if not await send(owner.address, {owner.key: items[owner.key]}):
            raise Misdirected(owner.key)
        return owner.key

    return [await router.call(key, send_one) for key in items]


async def by_hand(router: Router, items: Items, send: Send) -> Iterable[str]:
    """Without lookups, retries or limits."""
    batches = defaultdict[str, Items](dict)
    for key, value in items.items():
        if owner := router.owner(key):
            batches[owner.address][key] = value
    delivered: set[str] = set()
    for taken in await asyncio.gather(*(send(*batch) for batch in batches.items())):
        delivered.update(taken)
    return delivered


METHODS: Final[dict[str, Method]] = {
    "`call_many`": with_call_many,
    "A loop of `call`": with_loop_of_call,
    "By hand": by_hand,
}


class HttpSender:
    """Posts batches, and counts the keys in them."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self.session, self.sent = session, 0

    async def send(self, address: str, batch: Items) -> list[Any]:
        self.sent += len(batch)
        async with self.session.post(address, json=batch, raise_for_status=True) as response:
            return list(await response.json())


async def take_at_once(_address: str, batch: Items) -> list[Any]:
    return list(batch)


class Run:
    """The tables of all rounds."""

    def __init__(self) -> None:
        self.known, self.new = Samples(), Samples()
        self.failures: list[str] = []

    async def measure_new(self, router: Router, row: str, method: Method, items: Items) -> None:
        async with aiohttp.ClientSession() as session:
            sender = HttpSender(session)
            began_at, cpu_before_s = time.monotonic(), time.process_time()
            delivered = await method(router, items, sender.send)
            elapsed_s, cpu_s = time.monotonic() - began_at, time.process_time() - cpu_before_s
        self.check(row, items, delivered)
        self.new.add(row, "Time per key", elapsed_s / len(items) * 1e6, "µs")
        self.new.add(row, "Sender's CPU per key", cpu_s / len(items) * 1e6, "µs")
        self.new.add(row, "Rejected deliveries", 100 * (1 - len(items) / sender.sent), "%")

    async def measure_known(self, router: Router, items: Items) -> None:
        row, calls = f"{len(items):,}", max(1, KNOWN_KEYS_MIN // len(items))
        times_s = defaultdict[str, list[float]](list)
        for _ in range(REPEATS):
            for name, method in METHODS.items():
                cpu_before_s = time.process_time()
                for _ in range(calls):
                    delivered = await method(router, items, take_at_once)
                times_s[name].append((time.process_time() - cpu_before_s) / calls / len(items))
                self.check(f"{name}, {row} known keys", items, delivered)
        for name, values in times_s.items():
            self.known.add(row, name, median(values) * 1e6, "µs")
        ratio = median(times_s["`call_many`"]) / median(times_s["By hand"])
        self.known.add(row, "`call_many` ÷ by hand", ratio)

    def check(self, what: str, items: Items, delivered: Iterable[str]) -> None:
        if missing := items.keys() - set(delivered):
            self.failures.append(f"{what}: {len(missing):,} keys were not delivered")


async def run_round(folder: Path, sizes: Sequence[int], run: Run) -> None:
    async with running_nodes(folder) as nodes, run_servers(folder) as servers:
        await create_namespace(nodes, shard_count=None)
        servers.endpoints = ",".join(nodes.urls)
        for number, port in enumerate(free_ports(EXECUTORS)):
            await servers.start(f"e{number}", port, "bench.batches.worker", f"e{number}", str(port))
        async with Operator(nodes.urls) as operator, asyncio.timeout(TIMEOUT_S):
            while len(await operator.executors(NAMESPACE)) < EXECUTORS:  # noqa: ASYNC110 - a poll
                await asyncio.sleep(0.1)
        async with Router(nodes.urls, namespace=NAMESPACE) as router:
            await router.ready(TIMEOUT_S)
            await with_call_many(router, {"first": 0}, take_at_once)  # after the initial hold
            sample = {f"loop-{number}": number for number in range(min(LOOP_KEYS_MAX, max(sizes)))}
            row = f"A loop of `call`, {len(sample):,}"
            await run.measure_new(router, row, with_loop_of_call, sample)
            for size in sizes:
                items = {f"site-{size}-{number}.example": number for number in range(size)}
                await run.measure_new(router, f"`call_many`, {size:,}", with_call_many, items)
                await router.refresh()
                await run.measure_known(router, items)


async def measure(root: Path, rounds: int, sizes: Sequence[int]) -> Result:
    run = Run()
    for _ in range(rounds):
        await run_round(create_round_folder(root), sizes, run)
    tables = {
        "batches-known": run.known.to_table(heading="CPU per known key, in a call of"),
        "batches-new": run.new.to_table(heading="New keys"),
    }
    return Result(tables, failures=run.failures)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("batches", __doc__)
    add_rounds_option(parser)
    parser.add_argument(
        "--keys",
        type=positive_int,
        nargs="+",
        default=[100, 10_000, 100_000],
        help="default 100 10000 100000",
    )
    args = parser.parse_args(argv)
    return run_benchmark(lambda root: measure(root, args.rounds, args.keys), as_json=args.json)
