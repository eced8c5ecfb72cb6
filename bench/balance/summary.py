"""The balance benchmark's means across cases."""

from collections.abc import Sequence
from statistics import fmean, median
from typing import Final

from bench.balance.cases import METHODS, Row

RELATIVE: Final = 1.01
CLOSE: Final = 0.005
"""A result counts as close within 1 % of the bound plus 0.5 points. The absolute term is needed
because the bound can be zero."""


def summary(rows: Sequence[Row]) -> dict[str, object]:
    """Means for each start and method."""
    result: dict[str, object] = {"cases": len({(r.snapshot, r.executors, r.start) for r in rows})}
    for start in dict.fromkeys(row.start for row in rows):
        for method in METHODS:
            chosen = [row for row in rows if (row.start, row.method) == (start, method)]
            if chosen:
                result[f"{start}.{method}"] = _means(chosen)
    ratio = near_ratio(rows)
    if ratio is not None:
        result["moves_to_near_over_proven"] = round(ratio, 3)
    return result


def near_ratio(rows: Sequence[Row]) -> float | None:
    """Return our total moves to get near the bound divided by the minimum, or None if unknown.

    Only cases that the solver proved optimal count, since an unfinished search gives a weak bound.
    """
    ours, proven = 0, 0
    least = {
        _case(row): row.moves_to_near_proven
        for row in rows
        if row.moves_to_near_proven is not None and row.moves_to_near == row.moves_to_near_proven
    }
    for row in rows:
        fewest = least.get(_case(row), 0)
        if row.method == "ours" and fewest and row.moves_to_near is not None:
            ours, proven = ours + row.moves_to_near, proven + fewest
    return ours / proven if proven else None


def _case(row: Row) -> tuple[str, int, str]:
    return (row.snapshot, row.executors, row.start)


def _is_close(row: Row) -> bool:
    return row.spread <= RELATIVE * row.bound + CLOSE


def _means(rows: Sequence[Row]) -> dict[str, float]:
    excess = [row.excess for row in rows]
    return {
        "excess_mean": round(fmean(excess), 5),
        "excess_median": round(median(excess), 5),
        "excess_max": round(max(excess), 5),
        "moves": sum(row.moves for row in rows),
        "moves_share_mean": round(fmean(row.moves / max(1, row.shards) for row in rows), 5),
        "moved_load_mean": round(fmean(row.moved_load for row in rows), 5),
        "within_half_a_point": sum(_is_close(row) for row in rows),
        "cases": len(rows),
        "seconds": round(sum(row.seconds for row in rows), 3),
    }
