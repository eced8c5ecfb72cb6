"""Measures the web guide's counter, which uses `SqlStore` on SQLite, when every key is new.

It runs under uvicorn with two workers, 256 shards and a local node (`local://`).

- New keys: throughput, in turns with the same counter in Redis. Only ours waits for the disk.
- Many keys: the workers' memory while the keys pass through. The server then exits at once, and is
  started again.

The run fails if a count is wrong, or if the exit leaves a key unsaved.
"""

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.cli import Result, add_rounds_option, make_parser, positive_int, run_benchmark
from bench.samples import Samples
from bench.web.client import CounterClient, require_consecutive_counts
from bench.web.keys import CLIENT_COUNT, send_batch
from bench.web.servers import REDIS_COUNTER, STORED_COUNTER, resident_bytes, running_app
from bench.web.stores import count_saved
from tests.rig.cpu import cpu_s
from tests.rig.results import print_progress
from tests.rig.web_servers import Servers, run_servers

COLUMN: Final = STORED_COUNTER.column
_CHECKED_KEYS: Final = 200  # per round; they are requested again


async def measure_new_keys(launcher: Servers, rounds: int, count: int, samples: Samples) -> None:
    async with (
        running_app(launcher, STORED_COUNTER) as stored,
        running_app(launcher, REDIS_COUNTER) as redis,
    ):
        for round_number in range(rounds):
            keys = [f"new-{round_number}-{index}" for index in range(count)]
            batch_by_app = {}
            for server in (stored, redis):
                async with server.connect_clients(CLIENT_COUNT) as clients:
                    pids = {client.worker_pid for client in clients}
                    cpu_before_s = cpu_s(pids)
                    batch = batch_by_app[server.app] = await send_batch(clients, keys)
                    cost_s = (cpu_s(pids) - cpu_before_s) / count
                    again = await send_batch(clients, keys[:_CHECKED_KEYS])
                require_consecutive_counts(batch.responses + again.responses)
                samples.add("New keys: worker CPU per request", server.app.column, cost_s, "s")
            for app, batch in batch_by_app.items():
                samples.add("New keys", app.column, batch.requests_per_s, "/s")
            ours, theirs = batch_by_app[stored.app], batch_by_app[redis.app]
            ratio = ours.requests_per_s / theirs.requests_per_s
            samples.add("New keys, relative to Redis", COLUMN, ratio)


async def measure_many_keys(launcher: Servers, count: int, samples: Samples) -> None:
    async with running_app(launcher, STORED_COUNTER) as server:
        async with server.connect_clients(CLIENT_COUNT) as clients:
            pids = {client.worker_pid for client in clients}
            for first, last in ((0, count // 4), (count // 4, count // 2), (count // 2, count)):
                batch = await send_batch(clients, (f"key-{n}" for n in range(first, last)))
                require_consecutive_counts(batch.responses)
                row = f"Memory of both workers after {last:,} keys"
                samples.add(row, COLUMN, sum(map(resident_bytes, pids)) / 1e6, "MB")
        began_at = time.monotonic()
        await launcher.stop(server.name)
        samples.add("Exit", COLUMN, time.monotonic() - began_at, "s")
        if (saved := count_saved(server.store)) != count:
            raise RuntimeError(f"only {saved} of {count} keys are saved after the exit")
        await server.start(launcher)
        began_at = time.monotonic()
        with contextlib.closing(await CounterClient.connect(server.port)) as client:
            response = await client.increment(f"key-{count - 1}")
        samples.add("First request after the restart", COLUMN, time.monotonic() - began_at, "s")
        if response.count != 2:
            raise RuntimeError(f"the last key has count {response.count} after the restart")


async def measure(folder: Path, rounds: int, new_keys: int, many_keys: int) -> Result:
    samples = Samples()
    async with run_servers(folder) as launcher:
        launcher.endpoints = "local://"
        print_progress("new keys")
        await measure_new_keys(launcher, rounds, new_keys, samples)
        print_progress("many keys")
        await measure_many_keys(launcher, many_keys, samples)
    return Result({"stored": samples.to_table(heading="The web guide's counter")})


def main(argv: Sequence[str]) -> int:
    parser = make_parser("stored", __doc__)
    add_rounds_option(parser)
    parser.add_argument("--new-keys", type=positive_int, default=10_000, help="per round")
    parser.add_argument("--many-keys", type=positive_int, default=200_000, help="in one pass")
    args = parser.parse_args(argv)
    if args.many_keys < 4:
        parser.error("--many-keys must be at least 4")
    return run_benchmark(
        lambda folder: measure(folder, args.rounds, args.new_keys, args.many_keys),
        as_json=args.json,
    )
