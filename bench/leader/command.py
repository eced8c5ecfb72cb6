"""Measures the leader of three nodes with journals, when several things are large at once.

busy  100 namespaces. One has 100,000 shards, 500 executors, a ceiling and 1,000 finished drains.
      While the dashboard's requests run, a zone is drained and the starts of 2,000 shards fail.
      The longest blocks of the nodes' event loops are printed with their functions.
idle  1,000 namespaces in which nothing changes serve lookups and /metrics.

An election, a lapsed lease or a failed read fails the run.

In `idle`:

Three nodes with journals have 1,000 namespaces, which is the limit, with ten shards each and the
default policy. Their CPU use is measured for 30 s without executors, and for 30 s with a simulated
executor in each namespace. For another 30 s, the leader also serves up to 50 lookups a second, and
`/metrics` every 5 s.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.cli import Result, add_rounds_option, create_round_folder, make_parser, run_benchmark
from bench.leader import busy, idle
from bench.samples import Samples

SCENES: Final = {"busy": busy.run_round, "idle": idle.run_round}
MUST_BE_ZERO: Final = frozenset({"Elections", "Lapsed leases", "Failed reads"})


async def measure(root: Path, scene: str, rounds: int, *, is_quick: bool) -> Result:
    """Run each round on a new cluster."""
    samples, failures = Samples(), []
    for _ in range(rounds):
        for row in await SCENES[scene](create_round_folder(root), is_quick=is_quick):
            samples.add(row.name, "Result", row.value, row.unit)
            if row.name in MUST_BE_ZERO and row.value:
                failures.append(f"{row.name}: {row.value}")
    return Result({f"leader-{scene}": samples.to_table()}, failures)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("leader", __doc__)
    parser.add_argument("scene", choices=SCENES)
    add_rounds_option(parser, default=1)
    parser.add_argument("--quick", action="store_true", help="small sizes")
    args = parser.parse_args(argv)
    return run_benchmark(
        lambda root: measure(root, args.scene, args.rounds, is_quick=args.quick), as_json=args.json
    )
