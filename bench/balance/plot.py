"""Draws balance against its cost as an SVG image, with a line for each rule."""

from collections.abc import Iterator, Mapping, Sequence
from math import ceil, log
from statistics import fmean, median
from typing import Final, NamedTuple

from bench import svg
from bench.balance.tradeoff import HASHING, VARIANTS, Scores, Variant

_DRAWN: Final = [variant for variant in VARIANTS if variant is not HASHING]
_COLOURS: Final = dict(
    zip(
        dict.fromkeys(variant.rule for variant in _DRAWN),
        ("#0050a0", "#56b4e9", "#777777", "#009e73", "#e07b00"),
        strict=True,
    )
)
_LEGEND_HEIGHT, _PANEL_WIDTH, _PANEL_HEIGHT = 72, 385, 220
_LEFT, _RIGHT, _TOP, _BOTTOM = 52, 360, 32, 172
_ROUND_NUMBERS: Final = [digit * 10**power for power in range(9) for digit in (1, 2, 5)]


class _Axis(NamedTuple):
    ticks: Sequence[int]
    is_logarithmic: bool

    def position(self, value: float, start: int, end: int) -> int:
        low, high = self.ticks[0], self.ticks[-1]
        ratio = log(max(value, low) / low, high / low) if self.is_logarithmic else value / high
        return round(start + ratio * (end - start))


def _percent_axis(values: Sequence[float]) -> _Axis:
    step = next(number for number in _ROUND_NUMBERS if 6 * number >= max(values))
    steps = max(1, ceil(max(values) / step))
    return _Axis(range(0, steps * step + 1, step), is_logarithmic=False)


def _count_axis(values: Sequence[float]) -> _Axis:
    low = max((number for number in _ROUND_NUMBERS if number <= min(values)), default=1)
    high = next(number for number in _ROUND_NUMBERS if number > max(low, *values))
    return _Axis([tick for tick in _ROUND_NUMBERS if low <= tick <= high], is_logarithmic=True)


def draw_tradeoff(snapshots: Scores) -> str:
    """Draw one panel for the number of moves, and one for the moved load."""
    title = f"Constant loads, {len(snapshots[HASHING])} cases"
    moves = [float(median(score.move_count for score in snapshots[one])) for one in _DRAWN]
    loads = [100 * fmean(score.moved_ratio for score in snapshots[one]) for one in _DRAWN]
    panels = [
        _panel(title, snapshots, "Moves (median, log scale)", moves, _count_axis(moves)),
        _panel(title, snapshots, "Moved load in % (mean)", loads, _percent_axis(loads)),
    ]
    parts = list(_legend())
    for index, panel in enumerate(panels):
        x = index * _PANEL_WIDTH
        parts += [f'<g transform="translate({x} {_LEGEND_HEIGHT})">', *panel, "</g>"]
    return svg.image(2 * _PANEL_WIDTH, _LEGEND_HEIGHT + _PANEL_HEIGHT, parts)


def _legend() -> Iterator[str]:
    yield svg.text(16, 20, "How far the hottest process is above the lower bound (mean)", "start")
    hint = "Lower and further left is better. Each dot is a tolerance, and a large dot the default."
    yield svg.text(16, 38, hint, "start")
    x = 16
    for rule, colour in _COLOURS.items():
        yield f'<path d="M{x} 58h20" stroke="{colour}" stroke-width="3"/>'
        yield svg.text(x + 26, 62, rule, "start")
        x += 54 + 7 * len(rule)


def _panel(
    title: str, scores: Scores, x_label: str, costs: Sequence[float], x_axis: _Axis
) -> Iterator[str]:
    excesses = [100 * fmean(score.excess for score in scores[one]) for one in _DRAWN]
    y_axis = _percent_axis(excesses)
    yield f'<g font-weight="bold">{svg.text(_LEFT, _TOP - 12, title, "start")}</g>'
    yield svg.text((_LEFT + _RIGHT) / 2, _BOTTOM + 36, x_label, "middle")
    for tick in y_axis.ticks:
        y = y_axis.position(tick, _BOTTOM, _TOP)
        yield f'<path d="M{_LEFT} {y}H{_RIGHT}" stroke="#ddd"/>'
        yield svg.text(_LEFT - 8, y + 4, f"{tick} %", "end")
    for tick in x_axis.ticks[:: ceil(len(x_axis.ticks) / 7)]:
        x = x_axis.position(tick, _LEFT, _RIGHT)
        yield f'<path d="M{x} {_TOP}V{_BOTTOM}" stroke="#eee"/>'
        yield svg.text(x, _BOTTOM + 18, f"{tick:,}", "middle")
    points = {
        one: (x_axis.position(cost, _LEFT, _RIGHT), y_axis.position(excess, _BOTTOM, _TOP))
        for one, cost, excess in zip(_DRAWN, costs, excesses, strict=True)
    }
    for rule, colour in reversed(_COLOURS.items()):
        yield from _line({one: at for one, at in points.items() if one.rule == rule}, colour)


def _line(points: Mapping[Variant, tuple[int, int]], colour: str) -> Iterator[str]:
    path = " ".join(f"{x},{y}" for x, y in points.values())
    yield f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.5"/>'
    for variant, (x, y) in points.items():
        yield f'<circle cx="{x}" cy="{y}" r="{6 if variant.is_default else 2.5}" fill="{colour}"/>'
