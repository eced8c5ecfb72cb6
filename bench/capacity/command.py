"""Measures the nodes' CPU use for a fleet of executors, and how large that fleet can be.

- The part `rest` reports CPU use with the default policy while no shard moves.
- The part `default` lets 10,000 simulated executors try to join with the default settings, and
  times the recovery from a killed leader.
- The part `largest` does so with configs/large-fleet.toml, and also crashes executors.

Together the parts take up to 15 minutes, and need 20,000 open files.

Real executors have 100 shards each. Simulated ones send the same heartbeats, reports and long
polls, and have 10 shards each in `rest`. In the other parts, 100 join each second. No router is
attached. All rounds of `largest` use the same running fleet.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.capacity import at_rest, largest
from bench.capacity.sizes import QUICK, Sizes
from bench.cli import Result, make_parser, run_benchmark

PARTS: Final = {
    "rest": at_rest.measure,
    "default": largest.measure_default,
    "largest": largest.measure_large,
}


async def measure(folder: Path, parts: Sequence[str], sizes: Sizes) -> Result:
    """Run the parts in turn. Each makes one table."""
    tables = {}
    for part in parts:
        tables[f"capacity-{part}"] = await PARTS[part](folder, sizes)
    return Result(tables)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("capacity", __doc__)
    parser.add_argument("--only", choices=PARTS, help="run one part")
    parser.add_argument("--quick", action="store_true", help="small fleets and short leases")
    args = parser.parse_args(argv)
    parts = [args.only] if args.only else list(PARTS)
    sizes = QUICK if args.quick else Sizes()
    return run_benchmark(lambda folder: measure(folder, parts, sizes), as_json=args.json)
