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
