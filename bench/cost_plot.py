"""Draws balance against its cost as an SVG image, with a line for each rule."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import ceil, log
from typing import Final, NamedTuple

from bench import svg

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


def percent_axis(values: Sequence[float]) -> _Axis:
    step = next(number for number in _ROUND_NUMBERS if 6 * number >= max(values))
    steps = max(1, ceil(max(values) / step))
    return _Axis(range(0, steps * step + 1, step), is_logarithmic=False)


def count_axis(values: Sequence[float]) -> _Axis:
    low = max((number for number in _ROUND_NUMBERS if number <= min(values)), default=1)
    high = next(number for number in _ROUND_NUMBERS if number > max(low, *values))
    return _Axis([tick for tick in _ROUND_NUMBERS if low <= tick <= high], is_logarithmic=True)


class Dot(NamedTuple):
    """The result of a rule with one setting."""

    rule: str
    is_default: bool
    cost: float
    excess: float
    """How far the hottest process is above the lower bound, in percent."""


class Panel(NamedTuple):
    title: str
    x_label: str
    make_x_axis: Callable[[Sequence[float]], _Axis]
    dots: Sequence[Dot]


def draw_panels(panels: Sequence[Panel], colours: Mapping[str, str], setting: str) -> str:
    """Draw two panels in each row. `setting` names what differs between the dots of a rule."""
    parts = list(_legend(colours, setting))
    for index, panel in enumerate(panels):
        row, column = divmod(index, 2)
        x, y = column * _PANEL_WIDTH, _LEGEND_HEIGHT + row * _PANEL_HEIGHT
        parts += [f'<g transform="translate({x} {y})">', *_panel(panel, colours), "</g>"]
    height = _LEGEND_HEIGHT + ceil(len(panels) / 2) * _PANEL_HEIGHT
    return svg.image(2 * _PANEL_WIDTH, height, parts)


def _legend(colours: Mapping[str, str], setting: str) -> Iterator[str]:
    yield svg.text(16, 20, "How far the hottest process is above the lower bound (mean)", "start")
    hint = f"Lower and further left is better. Each dot is {setting}, and a large dot the default."
    yield svg.text(16, 38, hint, "start")
    x = 16
    for rule, colour in colours.items():
        yield f'<path d="M{x} 58h20" stroke="{colour}" stroke-width="3"/>'
        yield svg.text(x + 26, 62, rule, "start")
        x += 54 + 7 * len(rule)


def _panel(panel: Panel, colours: Mapping[str, str]) -> Iterator[str]:
    title, x_label, make_x_axis, dots = panel
    x_axis = make_x_axis([dot.cost for dot in dots])
    y_axis = percent_axis([dot.excess for dot in dots])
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
    for rule, colour in reversed(list(colours.items())):
        yield from _line([dot for dot in dots if dot.rule == rule], x_axis, y_axis, colour)


def _line(dots: Sequence[Dot], x_axis: _Axis, y_axis: _Axis, colour: str) -> Iterator[str]:
    points = [
        (x_axis.position(dot.cost, _LEFT, _RIGHT), y_axis.position(dot.excess, _BOTTOM, _TOP))
        for dot in dots
    ]
    path = " ".join(f"{x},{y}" for x, y in points)
    yield f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.5"/>'
    for dot, (x, y) in zip(dots, points, strict=True):
        yield f'<circle cx="{x}" cy="{y}" r="{6 if dot.is_default else 2.5}" fill="{colour}"/>'
