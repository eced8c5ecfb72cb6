"""Draws job delay over time as an SVG image."""

from collections.abc import Mapping
from math import log10
from typing import Final

from bench import svg
from bench.load.jobs import Score

_COLOURS: Final = ("#0072b2", "#e69f00", "#777777", "#009e73")
_LEFT, _RIGHT, _TOP, _BOTTOM = 56, 740, 64, 264
_DELAYS_S: Final = (0.01, 0.1, 1, 10, 100)


def draw_delays(title: str, scores: Mapping[str, Score]) -> str:
    """Draw a line per system, on a logarithmic scale."""
    seconds = max(len(score.longest_delays_s) for score in scores.values())
    second_width = (_RIGHT - _LEFT) / seconds
    parts = [svg.text(_LEFT, 22, f"{title}: the longest job delay in each second", "start")]
    for delay_s in _DELAYS_S:
        parts.append(f'<path d="M{_LEFT} {_y(delay_s)}H{_RIGHT}" stroke="#ddd"/>')
        parts.append(svg.text(_LEFT - 8, _y(delay_s) + 4, f"{delay_s} s", "end"))
    for second in range(0, seconds + 1, max(1, seconds // 6)):
        x = _LEFT + second * second_width
        parts.append(svg.text(x, _BOTTOM + 20, f"{second} s", "middle"))
    for index, (system, score) in reversed(list(enumerate(scores.items()))):
        stroke = f'fill="none" stroke="{_COLOURS[index]}" stroke-width="2"'
        points = " ".join(
            f"{_LEFT + second * second_width:.0f},{_y(delay_s)}"
            for second, delay_s in enumerate(score.longest_delays_s)
        )
        legend_x = _LEFT + 160 * index
        parts.append(f'<polyline points="{points}" {stroke}/>')
        parts.append(f'<path d="M{legend_x} 42h20" {stroke}/>')
        parts.append(svg.text(legend_x + 26, 46, system, "start"))
    return svg.image(770, 296, parts)


def _y(delay_s: float) -> int:
    low, high = _DELAYS_S[0], _DELAYS_S[-1]
    ratio = log10(min(max(low, delay_s), high) / low) / log10(high / low)
    return round(_BOTTOM - ratio * (_BOTTOM - _TOP))
