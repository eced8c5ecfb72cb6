"""Reconstructs Mergify's case: the busiest of 8 to 16 single-core processes under each method.

FILE has the columns `key,load`, with loads in percent of a core. Mergify's rule uses its own
thresholds, 75 and 65 % of a core, and two moves per run. Our planner runs with only its gaps
(`ours`), and with a threshold below which a process is not unloaded (`ours_quiet`).
"""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bench.balance.ours import LEVELS, Ours
from bench.balance.rules import Mergify, Rule, Uber, run
from bench.balance.starts import hashed
from bench.cli import make_parser
from coordinator.core.planner import best_possible
from tests.rig.load_snapshots import Snapshot, read_snapshot

DATA: Final = Path(__file__).parent / "data" / "mergify_like.csv"
HIGH_MARK: Final = 75.0
LOW_MARK: Final = 65.0
IMPROVEMENT: Final = 2.0
"""Percent of a core, as published."""
PUBLISHED_HASH: Final = dict(
    zip(range(8, 17), (183, 127, 106, 118, 105, 94, 84, 99, 152), strict=True)
)
"""Peak process load under static hashing in Mergify's fleet. The data was fitted to these
values."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """The peak process load under one method."""

    processes: int
    method: str
    worst: float
    bound: float
    """A lower bound for any placement."""
    moves: int


def rows_of(snapshot: Snapshot, processes: int, level: str, quiet_mark: float) -> list[Row]:
    """Run every method from the same hash placement."""
    bound = best_possible(snapshot.loads, [1.0] * processes).max
    rules: Mapping[str, Callable[[], Rule] | None] = {
        "hash": None,
        "uber": Uber,
        "mergify": lambda: Mergify(HIGH_MARK, LOW_MARK, IMPROVEMENT, mean=1.0),
        "ours": lambda: Ours(*LEVELS[level]),
        "ours_quiet": lambda: Ours(*LEVELS[level], quiet_mark=quiet_mark),
    }
    result = []
    for method, rule in rules.items():
        fleet = hashed(snapshot, processes)
        if rule is not None:
            run(rule(), fleet)
        worst = fleet.figures().hottest_utilisation
        result.append(
            Row(
                processes=processes,
                method=method,
                worst=worst,
                bound=bound,
                moves=fleet.move_counts.moves,
            )
        )
    return result


def table(rows: list[Row]) -> str:
    """Format each method's peak load and moves, one line per process count."""
    methods = list(dict.fromkeys(row.method for row in rows))
    head = "".join(f"{name:>16}" for name in ["published hash", *methods, "bound"])
    lines = [f"{'processes':9}{head}"]
    for processes in dict.fromkeys(row.processes for row in rows):
        chosen = [row for row in rows if row.processes == processes]
        published = PUBLISHED_HASH.get(processes)
        cells = ["" if published is None else f"{published} %"]
        cells += [f"{row.worst:.0f} % ({row.moves})" for row in chosen]
        cells.append(f"{chosen[0].bound:.0f} %")
        lines.append(f"{processes:<9}{''.join(f'{cell:>16}' for cell in cells)}")
    return "\n".join(lines)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("mergify", __doc__)
    parser.add_argument("--data", type=Path, default=DATA, help="key,load in percent of a core")
    parser.add_argument("--processes", type=_span, default=_span("8-16"), help="N-N")
    parser.add_argument("--quiet-mark", type=float, default=65.0, help="percent of a core")
    parser.add_argument("--level", choices=list(LEVELS), default="level")
    options = parser.parse_args(argv)
    snapshot = read_snapshot(options.data)
    rows: list[Row] = []
    for processes in options.processes:
        rows += rows_of(snapshot, processes, options.level, options.quiet_mark)
    if options.json:
        for row in rows:
            print(json.dumps(asdict(row)))
        print(json.dumps({"level": options.level}))
    else:
        print(table(rows))
    return 0


def _span(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)
