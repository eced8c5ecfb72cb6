"""Measures the ASGI middleware under uvicorn, with default options and a local node (`local://`).

Each part is one experiment. Compared applications are measured in turn, in several rounds. A part
fails on a wrong or lost count, and the other parts still run.

- warm, warm8: a counter per key with 2 and with 8 workers, compared with counts in Redis
- fast-client: the same with 2 workers, compared with a minimal Redis client
- proxy8: the counter with 8 servers behind HAProxy, which learns each key's owner
- hot: all requests are for one key of a `SqlStore` that responds first
- document20, document200: changes to a JSON document of 20 or 200 KB, compared with Redis
- rates: CPU and latency for 200 KB documents, from rare to frequent changes per key
- commit, commit-hot: writes that PostgreSQL commits before the response, compared with a row update
- commit-delay, commit-proxy, commit-single: the same with 1 ms to the database, with routing to the
  owner, and with one caller
- commit-large, commit-sqlite, commit-def, commit-unchanged: the same with values of 200 KB, with
  SQLite, with `def` handlers, and with requests that change nothing
- transaction, transaction-hot: `stored.transaction()`, compared with `SELECT ... FOR UPDATE`
- transaction-plain: the same with 100 callers on one key, compared with changes in place
- transaction-large: what a transaction on a value of 1 MB costs, compared with a save
- rooms, rooms-proxy: messages to WebSocket rooms, compared with Redis's pub/sub
- crash: how long keys are unavailable after their worker is killed
- handoff: how long requests wait while their key moves to another worker
- first: the latency of the first request for a key, with and without `shard_count`
- new: throughput when every request is for a new key
- memory: a worker's memory and garbage collection pauses with 10,000 keys
- max-bytes: by how much a worker grows for each byte of `max_bytes`, for six kinds of values

The applications use FastAPI under uvicorn, with 2 workers unless a row says otherwise. Ours add the
middleware with default options and `local://`. A `SqlStore` responds after its save, unless the row
says that it *responds first*. That is `respond_before_save=True`, for comparisons with a Redis that
does not wait for a disk either. It has `shard_count=256` unless a row says otherwise, and a
generator has one shard per key. The others use redis-py's `redis.asyncio` with hiredis, or asyncpg.
Redis stores nothing on disk. A lost or repeated count or message fails the run.

In the tables with a column *Our rate ÷ theirs*, the two sides take turns in five rounds of 2 s, at
full speed. 32 callers, spread evenly over the workers, pick among 200 keys that are already
running. CPU is that of all server processes: the workers, the database, the coordinator's node and
the proxy. Ratios are taken within a round, and one above 1 favours the middleware. Rates also
depend on the callers, which share the cores.

Behind HAProxy, each server has one worker. Our side learns the owners, and the other uses round
robin.

In the parts with documents:

Each request changes one item of its key's JSON document. The Redis application decodes the document
into msgspec structs, and writes it back with a Lua script that checks its version. It retries after
a conflict. Data that fits Redis's own types, such as a hash field per item, needs no such rewrite:
see the counters.

In `rates`:

Here the `SqlStore` responds first, and has `max_bytes` of 64 MiB. It saves each changed document
about once a second, so its advantage depends on the changes per key. `commit-large` has the same
documents with the default.

The applications get 50 changes per second to documents of 200 KB. These are shared by 500, 100, 25
or 5 keys, all in memory. Requests arrive at random times, whether or not earlier ones have been
answered. The three applications take turns of 4 s, each after 1.5 s of the same traffic.

CPU is that of the workers, the database and the coordinator's node. It includes the deferred saves,
and the heartbeats and other idle work, which the last rows show alone. A higher total rate would
spread that idle cost over more requests. The turns are too short to include a fair share of
PostgreSQL's checkpoints and vacuuming. Our responses do not wait for the save, so a worker's crash
loses about a second of changes. The caption says where the CPU breaks even.

In the parts with commits:

The database commits each increment to disk before the response. Our handler only changes its value,
and half of its requests are forwarded. The other runs one prepared `UPDATE ... RETURNING` in
PostgreSQL, with 10 connections per worker. *Database's CPU* is that of PostgreSQL's processes, for
each request. The further rows differ from *Many keys* as follows, and have turns of 1 s.

- 1 ms to the database: A proxy delays each round trip. It shares the cores, but its CPU is not
  counted.
- Routed to the owner: Both sides are behind HAProxy, and ours forwards nothing.
- One caller: No request shares a write, and the rate is the inverse of the latency.
- Values of 200 KB: 100 of the documents. We write the whole value. The other side changes one item
  with `jsonb_set`. Both compress with lz4.
- SQLite: Both sides use a file in WAL mode. The other runs its statements in one thread per worker.
- `def` handlers: The other side uses psycopg's pool.
- A POST that changes nothing: It returns the count, which the other side reads with a `SELECT`.

In `memory`:

One worker gets one change for each of 10,000 new keys, the default `max_keys`, and keeps them all.
Its `SqlStore` responds first, and has `max_bytes` of 64 MiB. Each 100 bytes of a value are an
object that contains a list. Python's garbage collector visits those, and stops the worker while it
does. Values with fewer containers cause shorter pauses.

The worker is filled once for each row. Its resident memory and the longest collection during the
fill are therefore single measurements. A full collection is then forced three times.

In `max-bytes`:

One worker gets one change for each of 20 new keys a second. Each value is 200 KB of JSON, and the
values add up to twice `max_bytes`, so the worker must drop some. *Peak* is its highest resident
memory, and *growth* the part of that since its start. A new worker is filled once for each limit,
so each cell is a single measurement. The default is 16 MiB. The store responds first, and keys stay
above the limit until they are saved, so larger values or a faster caller add to the peak.
"""

import dataclasses
import shutil
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import pytest

from bench.cli import (
    Result,
    create_round_folder,
    make_parser,
    positive_int,
    print_log_tails,
    run_benchmark,
)
from bench.samples import Samples
from bench.web import cache_growth, crash, handoff, keys, rates, transactions, values, workloads
from bench.web.sizes import QUICK, Sizes
from tests.rig.owner_proxy import HAPROXY
from tests.rig.results import print_progress
from tests.rig.web_servers import Servers, run_servers

Part = Callable[[Servers, Sizes, Samples], Awaitable[None]]
"""Runs one experiment, and adds its measurements to the `Samples`."""

TABLES: Final[dict[str, tuple[str, Mapping[str, Part]]]] = {
    "counter": ("Requests to a counter", workloads.COUNTER),
    "documents": ("Changes to a document", workloads.DOCUMENTS),
    "rates": ("Changes per key and second", {"rates": rates.measure}),
    "commits": ("Committed writes", workloads.COMMITS),
    "transactions": ("Transactions", transactions.COMPARISONS),
    "copies": ("One change", {"transaction-large": transactions.measure_large_values}),
    "rooms": ("Messages to a room", workloads.ROOMS),
    "outages": ("A counter in a generator", {"crash": crash.measure, "handoff": handoff.measure}),
    "keys": ("A counter", {"first": keys.measure_first_requests, "new": keys.measure_new_keys}),
    "memory": ("Keys in one worker", {"memory": values.measure_memory}),
    "max-bytes": ("Values in a full `SqlStore`", {"max-bytes": cache_growth.measure}),
}
"""The heading and the parts of each table."""
_PROXY_BY_PART: Final = {"proxy8": HAPROXY, "commit-proxy": HAPROXY, "rooms-proxy": HAPROXY}


async def measure(folder: Path, names: Sequence[str], sizes: Sizes) -> Result:
    """Run the named parts in turn. One that fails adds nothing to its table."""
    tables, failures, notes = {}, [], []
    for table_name, (heading, parts) in TABLES.items():
        samples = Samples()
        for name in filter(names.__contains__, parts):
            part_folder, began_at = create_round_folder(folder), time.monotonic()
            try:
                samples.update(await _run_part(parts[name], name, part_folder, sizes))
            # The tests' rig for PostgreSQL reports a missing or failed server in pytest's way.
            except (Exception, pytest.skip.Exception, pytest.fail.Exception) as error:  # noqa: BLE001
                print_log_tails(part_folder)
                traceback.print_exc()
                failures.append(f"{name}: {error!r}")
            print_progress(f"{name} took {time.monotonic() - began_at:.0f} s")
        if (table := samples.to_table(heading)).lines:
            tables[f"web-{table_name}"] = table
            notes += samples.notes
    return Result(tables, failures, notes)


async def _run_part(part: Part, name: str, folder: Path, sizes: Sizes) -> Samples:
    if name in _PROXY_BY_PART and not shutil.which(_PROXY_BY_PART[name]):
        raise RuntimeError(f"{_PROXY_BY_PART[name]} is missing; install it")
    samples = Samples()
    async with run_servers(folder) as launcher:
        launcher.endpoints = "local://"  # the middleware starts its own coordinator node
        await part(launcher, sizes, samples)
    return samples


def main(argv: Sequence[str]) -> int:
    all_names = [name for _, parts in TABLES.values() for name in parts]
    parser = make_parser("web", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="listed above; default: all")
    parser.add_argument("--quick", action="store_true", help="one small round")
    parser.add_argument(
        "--rounds", type=positive_int, help=f"default: {Sizes().rounds}; comparisons run 2n - 1"
    )
    args = parser.parse_args(argv)
    names = args.parts or all_names
    if unknown := set(names) - set(all_names):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    sizes = QUICK if args.quick else Sizes()
    if args.rounds is not None:
        sizes = dataclasses.replace(sizes, rounds=args.rounds)
    return run_benchmark(lambda folder: measure(folder, names, sizes), as_json=args.json)
