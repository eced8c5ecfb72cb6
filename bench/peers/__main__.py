"""Compares routine coordinator work with equivalents built on etcd and Redis.

`python -m bench.peers [--json] [--seconds N] [--rounds N] [--only PART]`. Three
coordinator nodes, three nodes of Debian's etcd and one Redis are measured in turn on one machine:

- beats: 64 executors each report 100 loads in a closed loop. With etcd this is a lease renewal and
  a put, over its JSON gateway (using our driver) and over gRPC. With Redis it is an expiring key
  and a hash of loads. The metric is heartbeats per CPU second of all servers, excluding drivers.
- rest: the same beside Redis, with loads in one heartbeat of five, as the kit sends them at rest.
- routers: 1,000 routers receive one change per second (etcd: one watch each; Redis: polling).
- moves: a shard moves between two executors (etcd: two transactions and two watches).

A peer that is not installed is skipped with a message. Exits with 0 only if our heartbeat rate is
at least three times that of etcd's gateway, and at rest at least that of Redis. Each part documents
the guarantees of each system.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from bench.api import target
from bench.peers import beats, handoffs, watching
from bench.peers.installed import lacks, names
from tests.rig.results import Bar, Row, machine, missed, progress, publish

BARS: Final = (Bar(f"{beats.OURS}_etcd_http", 3.0),)
"""The target compares HTTP with HTTP, using one driver. gRPC has none, since our API is HTTP
only."""
REST_BARS: Final = (Bar(f"{beats.AT_REST}_redis", 1.0),)
PARTS: Final = ("beats", "rest", "routers", "moves")


async def run(folder: Path, parts: tuple[str, ...], seconds: float, rounds: int) -> list[Row]:
    """Run the selected parts."""
    told = names()
    rows: list[Row] = []
    if "beats" in parts:
        rows += beats.rows_of(await beats.run(folder, seconds, rounds, beats.SYSTEMS), told)
    if "rest" in parts:
        found = await beats.run(folder / "rest", seconds, rounds, beats.SYSTEMS_AT_REST)
        rows += beats.rows_of(found, told, beats.AT_REST)
    if "routers" in parts:
        rows += watching.rows_of(await watching.run(folder, rounds), told)
    if "moves" in parts:
        rows += handoffs.rows_of(await handoffs.run(folder, rounds), told)
    return rows


def main() -> int:
    """Run the benchmark, print the results and check the targets."""
    parser = argparse.ArgumentParser(prog="bench.peers", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON lines, summary last")
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="per heartbeat round (default 3)"
    )
    parser.add_argument("--rounds", type=int, default=3, help="rounds per system (default 3)")
    parser.add_argument("--only", choices=PARTS, help="run only this part")
    args = parser.parse_args()
    began = time.monotonic()
    skipped = lacks()
    for peer, why in skipped.items():
        progress(f"{peer} is skipped: {why}")
    parts = (args.only,) if args.only else PARTS
    with tempfile.TemporaryDirectory(prefix="shard-coordinator-bench-") as folder:
        seconds, rounds = max(0.5, args.seconds), max(1, args.rounds)
        rows = asyncio.run(run(Path(folder), parts, seconds, rounds))
    is_judged = "beats" in parts and "etcd_http" not in skipped
    faults = missed(rows, BARS if is_judged else [])
    faults += missed(rows, REST_BARS if "rest" in parts and "redis" not in skipped else [])
    summary: dict[str, object] = {
        "ok": not faults,
        "executors": target.USUAL.executors,
        "loads_per_heartbeat": target.USUAL.loads,
        "routers": watching.ROUTERS,
        "peers": names(),
        "skipped": skipped,
        **machine(),
        "missed": faults,
        "seconds": round(time.monotonic() - began, 1),
    }
    publish(rows, summary, as_json=args.json)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
