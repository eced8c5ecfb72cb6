"""Draws each day's balance against the moves and the moved load, for several horizons."""

from collections.abc import Sequence
from statistics import fmean
from typing import Final

from bench.cost_plot import Dot, Panel, count_axis, draw_panels
from bench.day.tables import Draws, Scores, lower_bound

_COLOURS: Final = {"Ours": "#0050a0", "Uber": "#009e73", "Mergify": "#e07b00"}


def draw_horizons(days: Sequence[Draws], scores: Scores, size: int) -> str:
    """The keys of `scores` are the labels of a table: "rule, horizon", in bold for a default."""
    panels = []
    for index, draws in enumerate(days):
        bound, by_moves, by_load = lower_bound(draws, size), [], []
        for label, by_day in scores.items():
            runs = by_day[index]
            dot = Dot(
                rule=label.strip("*").partition(",")[0],
                is_default=label.startswith("*"),
                cost=fmean(run.moves_per_day for run in runs),
                excess=100 * (fmean(run.hottest_ratio for run in runs) / bound - 1),
            )
            by_moves.append(dot)
            by_load.append(dot._replace(cost=fmean(run.moved_load_per_day for run in runs)))
        panels += [
            Panel(draws[0].name, "Moves a day (log scale)", count_axis, by_moves),
            Panel(draws[0].name, "Moved load a day ÷ total load (log scale)", count_axis, by_load),
        ]
    return draw_panels(panels, _COLOURS, "a horizon")
