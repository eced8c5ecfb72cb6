"""Draws the balance of constant loads against its cost."""

from collections.abc import Sequence
from statistics import fmean, median
from typing import Final

from bench.balance.tradeoff import HASHING, VARIANTS, Scores
from bench.cost_plot import Dot, Panel, count_axis, draw_panels, percent_axis

_DRAWN: Final = [variant for variant in VARIANTS if variant is not HASHING]
_COLOURS: Final = dict(
    zip(
        dict.fromkeys(variant.rule for variant in _DRAWN),
        ("#0050a0", "#56b4e9", "#777777", "#009e73", "#e07b00"),
        strict=True,
    )
)


def draw_tradeoff(snapshots: Scores) -> str:
    """Draw one panel for the number of moves, and one for the moved load."""
    title = f"Constant loads, {len(snapshots[HASHING])} cases"
    moves = [float(median(score.move_count for score in snapshots[one])) for one in _DRAWN]
    loads = [100 * fmean(score.moved_ratio for score in snapshots[one]) for one in _DRAWN]
    panels = [
        Panel(title, "Moves (median, log scale)", count_axis, _dots(snapshots, moves)),
        Panel(title, "Moved load in % (mean)", percent_axis, _dots(snapshots, loads)),
    ]
    return draw_panels(panels, _COLOURS, "a tolerance")


def _dots(scores: Scores, costs: Sequence[float]) -> list[Dot]:
    return [
        Dot(one.rule, one.is_default, cost, 100 * fmean(score.excess for score in scores[one]))
        for one, cost in zip(_DRAWN, costs, strict=True)
    ]
