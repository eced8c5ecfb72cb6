"""The demo's router process, which continuously looks up every owner and records the results.

Its only argument is `Options` as JSON. Each router prefers a different node.
Prints counters five times per second and exits when stdin closes.
"""

import asyncio
import itertools
import logging
import random
import sys
from pathlib import Path
from typing import Any

import msgspec

from coordinator.demo.lookups import Lookup
from coordinator.demo.records import RecordWriter
from shard_coordinator import Owner, Router, ShardCoordinatorError
from shard_coordinator._support.clock import lease_now_s

SWEEP_S = 0.1
"""Every key of every table ten times a second."""
LOOKUP_INTERVAL_S = 0.06
"""The interval between a router's HTTP lookups. Three routers make about 50 per second in total."""
LOOKUP_TIMEOUT_S = 3.0
"""The lookup timeout, including retries. Longer than an election."""
READY_S = 10.0
REPORT_INTERVAL_S = 0.2


class Options(msgspec.Struct, frozen=True):
    """The settings of this process."""

    urls: list[str]
    namespace: str
    keys: list[str]
    records_file: str


class Counts(msgspec.Struct):
    """Progress counters. Correctness is checked after the run."""

    lookups: int = 0
    ownerless: int = 0


class LookupRecorder:
    """A router that records lookups from both its cached table and HTTP."""

    def __init__(
        self, router: Router, keys: list[str], writer: RecordWriter[Lookup], counts: Counts
    ) -> None:
        self._router = router
        self._keys = keys
        self._writer = writer
        self._counts = counts
        self._pending: dict[str, Lookup] = {}

    async def sweep(self) -> None:
        """Look up every key in the cached table, as a caller would, until cancelled."""
        while True:
            now = lease_now_s()
            for key in self._keys:
                self._record(now, key, self._router.owner(key))
            await asyncio.sleep(SWEEP_S)

    def _record(self, now: float, key: str, owner: Owner | None) -> None:
        """Merge consecutive identical results into one record."""
        executor, epoch = ("", 0) if owner is None else (owner.executor, owner.epoch)
        self._counts.lookups += 1
        self._counts.ownerless += owner is None
        before = self._pending.get(key)
        if before is not None and (before.executor, before.epoch) == (executor, epoch):
            self._pending[key] = msgspec.structs.replace(before, until=now, count=before.count + 1)
            return
        if before is not None:
            self._writer.write(before)
        self._pending[key] = Lookup(now, now, key, executor, epoch, "table")

    async def look_up(self) -> None:
        """Look up each owner over HTTP, bypassing the cache, until cancelled."""
        for key in itertools.cycle(self._keys):
            since = lease_now_s()
            executor, epoch, error = "", 0, ""
            try:
                owner = await self._router.lookup(key, timeout_s=LOOKUP_TIMEOUT_S)
                executor, epoch = owner.executor, owner.epoch
            except ShardCoordinatorError as failure:
                error = f"{type(failure).__name__}: {failure}"
            self._writer.write(Lookup(since, lease_now_s(), key, executor, epoch, "http", 1, error))
            self._counts.lookups += 1
            self._counts.ownerless += not executor
            await asyncio.sleep(LOOKUP_INTERVAL_S)

    def close(self) -> None:
        """Flush the pending records."""
        self._writer.write(*self._pending.values())


def rng_starting_with(first: int, below: int) -> random.Random:
    """Return a random generator whose first draw below `below` is `first`.

    That draw selects a router's first node, so each node can be given a router.
    """
    return next(
        random.Random(seed)
        for seed in itertools.count()
        if random.Random(seed).randrange(below) == first
    )


async def print_counts(counts: Counts) -> None:
    """Print the counters until cancelled."""
    while True:
        print(msgspec.json.encode(counts).decode(), flush=True)
        await asyncio.sleep(REPORT_INTERVAL_S)


async def run(options: Options) -> None:
    """Run one router per node until stdin closes."""
    counts = Counts()
    ended = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    with RecordWriter[Lookup](Path(options.records_file)) as writer:
        routers = [
            Router(
                options.urls,
                namespace=options.namespace,
                rng=rng_starting_with(number, len(options.urls)),
            )
            for number in range(len(options.urls))
        ]
        recorders = [LookupRecorder(router, options.keys, writer, counts) for router in routers]
        for router in routers:
            await router.__aenter__()
        tasks: list[asyncio.Task[None]] = []
        try:
            for router in routers:
                await router.ready(READY_S)
            tasks = [asyncio.create_task(print_counts(counts))]
            for recorder in recorders:
                tasks += [
                    asyncio.create_task(recorder.sweep()),
                    asyncio.create_task(recorder.look_up()),
                ]
                await asyncio.sleep(LOOKUP_INTERVAL_S / len(recorders))  # stagger the routers
            awaited: list[asyncio.Future[Any]] = [ended, *tasks]
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                if task.done():
                    task.result()  # a router exception fails the run
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for recorder in recorders:
                recorder.close()
            for router in routers:
                await router.__aexit__(None, None, None)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=Options)))
