"""Results as lines for a terminal, and as the rows and the table of `python -m bench`."""

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import median
from typing import Final

from tests.fleet.harness import Case, Result
from tests.rig.results import Row, Table

Results = Mapping[str, Mapping[str, Sequence[Result]]]
"""By scenario and method, one for each seed."""

_LINE: Final = "{:24} {:7} {:>4} {:7}" + " {:>9}" * 8
_FIGURES: Final = ("level_s", "moves", "unowned_s", "max_share", "max_load", "failed", "parks")
HEADER: Final = _LINE.format("scenario", "method", "seed", "loads", *_FIGURES, "doubles")


def line(name: str, method: str, case: Case, result: Result) -> str:
    return _LINE.format(
        name,
        method,
        case.seed,
        case.loads,
        "-" if result.level_s is None else f"{result.level_s:.0f}",
        result.moves,
        f"{result.unowned_s:.0f}",
        f"{result.peak_share:.2f}",
        f"{result.peak_load:.0%}",
        result.failed_starts,
        result.parks,
        result.double_owners,
    )


def rows(results: Results) -> Iterator[Row]:
    """Medians over the seeds. A fleet that did not become level has no row for that time."""
    for name, methods in results.items():
        for method, runs in methods.items():
            level_s, moves, unowned_s = _medians(runs)
            if math.isfinite(level_s):
                yield Row(f"{name}_{method}_level", level_s, "s")
            yield Row(f"{name}_{method}_moves", moves, "moves")
            yield Row(f"{name}_{method}_vacant", unowned_s, "shard-s")


def table(results: Results) -> Table:
    head = ["time to level / moves / shard-seconds without an owner", *next(iter(results.values()))]
    lines = [[f"`{name}`", *map(_cell, methods.values())] for name, methods in results.items()]
    return Table(head, lines)


def _cell(runs: Sequence[Result]) -> str:
    level_s, moves, unowned_s = _medians(runs)
    level = f"{level_s:,.0f} s" if math.isfinite(level_s) else "not level"
    return f"{level} / {moves:,.0f} / {unowned_s:,.0f}"


def _medians(runs: Sequence[Result]) -> tuple[float, float, float]:
    return (
        median(math.inf if one.level_s is None else one.level_s for one in runs),
        median(one.moves for one in runs),
        median(one.unowned_s for one in runs),
    )
