"""The parts of an SVG image that the benchmarks' plots share."""

from collections.abc import Iterable
from html import escape


def image(width: int, height: int, parts: Iterable[str]) -> str:
    """Return a whole image. Its white background keeps it readable on a dark page."""
    size = f'width="{width}" height="{height}"'
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}"'
        f' font-family="sans-serif" font-size="13"><rect {size} fill="white"/>'
    )
    return "\n".join([head, *parts, "</svg>\n"])


def text(x: float, y: float, words: str, anchor: str) -> str:
    """Return a label whose `start`, `middle` or `end` is at `x`."""
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(words)}</text>'
