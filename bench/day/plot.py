"""Draws the hottest executor against the mean as an SVG image, with a panel for each day."""

from collections.abc import Iterator, Sequence
from math import ceil
from statistics import fmean
from typing import Final

from bench import svg
from bench.day.recording import HOUR_S, SAMPLE_S, WARM_UP_S, Recording
from bench.day.score import Score

_POINT_S: Final = 1800
"""Each point of a line is the mean over this time."""
_COLOURS: Final = {
    "Hottest, with hashing": "#e07b00",
    "Hottest, with Shard Coordinator": "#0050a0",
    "Mean of all executors": "#888888",
}
_LEGEND_HEIGHT, _PANEL_WIDTH, _PANEL_HEIGHT = 54, 385, 200
_LEFT, _RIGHT, _TOP, _BOTTOM = 44, 362, 32, 170


def draw_days(days: Sequence[Recording], hashed: Sequence[Score], ours: Sequence[Score]) -> str:
    title = "Load of an executor, as a multiple of the mean, in each half hour"
    parts, x = [svg.text(16, 20, title, "start")], 16
    for label, colour in _COLOURS.items():
        parts.append(f'<path d="M{x} 40h20" stroke="{colour}" stroke-width="3"/>')
        parts.append(svg.text(x + 26, 44, label, "start"))
        x += 54 + 7 * len(label)
    for index, day in enumerate(days):
        row, column = divmod(index, 2)
        x, y = column * _PANEL_WIDTH, _LEGEND_HEIGHT + row * _PANEL_HEIGHT
        panel = _panel(day, hashed[index], ours[index])
        parts += [f'<g transform="translate({x} {y})">', *panel, "</g>"]
    return svg.image(2 * _PANEL_WIDTH, _LEGEND_HEIGHT + ceil(len(days) / 2) * _PANEL_HEIGHT, parts)


def _panel(day: Recording, hashed: Score, ours: Score) -> Iterator[str]:
    lines = [_ratios(loads, ours.means) for loads in (hashed.hottest, ours.hottest, ours.means)]
    highest = max(load for line in lines for _, load in line)
    tick = 0.5 if highest <= 2.5 else ceil(highest / 7)
    tick_count, hours = ceil(highest / tick), ceil(day.seconds / HOUR_S)

    def x_of(second: float) -> int:
        return round(_LEFT + second / (hours * HOUR_S) * (_RIGHT - _LEFT))

    def y_of(load: float) -> int:
        return round(_BOTTOM - load / (tick * tick_count) * (_BOTTOM - _TOP))

    yield f'<g font-weight="bold">{svg.text(_LEFT, _TOP - 10, day.name, "start")}</g>'
    for number in range(tick_count + 1):
        y = y_of(number * tick)
        yield f'<path d="M{_LEFT} {y}H{_RIGHT}" stroke="#ddd"/>'
        yield svg.text(_LEFT - 8, y + 4, f"{number * tick:g}", "end")
    for hour in range(0, hours + 1, ceil(hours / 4)):
        yield svg.text(x_of(hour * HOUR_S), _BOTTOM + 18, f"{hour} h", "middle")
    for line, colour in zip(lines, _COLOURS.values(), strict=True):
        points = " ".join(f"{x_of(second)},{y_of(load)}" for second, load in line)
        yield f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2"/>'


def _ratios(loads: Sequence[float], means: Sequence[float]) -> list[tuple[float, float]]:
    """For each period that has load, return its middle in seconds and its load over the mean."""
    points, length = [], _POINT_S // SAMPLE_S
    for first in range(0, len(loads), length):
        period, mean = loads[first : first + length], fmean(means[first : first + length])
        if mean > 0.0:
            points.append((WARM_UP_S + (first + len(period) / 2) * SAMPLE_S, fmean(period) / mean))
    return points
