"""Compares routine coordinator work with equivalents built on etcd and Redis.

Three
coordinator nodes, three nodes of Debian's etcd and one Redis are measured in turn on one machine:

- beats: 64 executors each report 100 loads in a closed loop. With etcd this is a lease renewal and
  a put, over its JSON gateway (using our driver) and over gRPC. With Redis it is an expiring key
  and a hash of loads. The metric is heartbeats per CPU second of all servers, excluding drivers.
- rest: the same beside Redis, with loads in one heartbeat of five, as the kit sends them at rest.
- routers: 1,000 routers receive one change per second (etcd: one watch each).
- moves: a shard moves between two executors (etcd: two transactions and two watches).

A peer that is not installed is skipped with a message. Each part documents the guarantees of each
system.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.api import target
from bench.cli import Result, make_parser, run_benchmark
from bench.peers import beats, handoffs, watching
from bench.peers.installed import names, unavailable_peers
from tests.rig.results import Row, progress

PARTS: Final = ("beats", "rest", "routers", "moves")


async def run(folder: Path, parts: tuple[str, ...], seconds: float, rounds: int) -> Result:
    """Run the selected parts."""
    labels, skipped = names(), unavailable_peers()
    for peer, reason in skipped.items():
        progress(f"{peer} is skipped: {reason}")
    rows: list[Row] = []
    if "beats" in parts:
        rows += beats.rows_of(await beats.run(folder, seconds, rounds, beats.SYSTEMS), labels)
    if "rest" in parts:
        result = await beats.run(folder / "rest", seconds, rounds, beats.SYSTEMS_AT_REST)
        rows += beats.rows_of(result, labels, beats.AT_REST)
    if "routers" in parts:
        rows += watching.rows_of(await watching.run(folder, rounds), labels)
    if "moves" in parts:
        rows += handoffs.rows_of(await handoffs.run(folder, rounds), labels)
    details = {
        "executors": target.TYPICAL.executors,
        "loads_per_heartbeat": target.TYPICAL.loads,
        "routers": watching.ROUTERS,
        "peers": labels,
        "skipped": skipped,
    }
    return Result(rows, details)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("peers", __doc__)
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="per heartbeat round (default 3)"
    )
    parser.add_argument("--rounds", type=int, default=3, help="rounds per system (default 3)")
    parser.add_argument("--only", choices=PARTS, help="run only this part")
    args = parser.parse_args(argv)
    parts = (args.only,) if args.only else PARTS
    seconds, rounds = max(0.5, args.seconds), max(1, args.rounds)
    return run_benchmark(lambda folder: run(folder, parts, seconds, rounds), as_json=args.json)
