"""Formats the rates, errors and latencies of requests."""

from collections.abc import Callable, Mapping
from typing import Any, Final

type Figures = Mapping[str, Any]  # a decoded `RequestsView`

_NOT_LISTED: Final = "not among its executor's slowest or most failing shards"


def format_latency(latency_s: float | None) -> str | None:
    """Format a latency with about three digits."""
    if latency_s is None:
        return None
    return f"{latency_s * 1000:.3g}ms" if latency_s < 0.9995 else f"{latency_s:.2f}s"


def _failed(figures: Figures) -> str:
    return f"{figures['errors']}({figures['error_ratio']:.1%})" if figures["errors"] else "0"


FIGURES: Final[Mapping[str, Callable[[Figures], str | None]]] = {
    "REQUESTS/S": lambda figures: f"{figures['per_s']:.2f}",
    "FAILED": _failed,
    "LATENCY": lambda figures: format_latency(figures["mean_s"]),
    "MEDIAN-SHARD": lambda figures: format_latency(figures["median_shard_s"]),
}
"""The cells that the lists of shards and of executors share, by title."""


def slowest_shard(figures: Figures) -> str | None:
    """Name an executor's slowest shard."""
    shard = figures["slowest"]
    return f"{shard['key']}:{format_latency(shard['mean_s'])}" if shard else None


def most_failing_shard(figures: Figures) -> str | None:
    """Name an executor's shard with the most errors."""
    shard = figures["most_failing"]
    return f"{shard['key']}:{_failed(shard)}" if shard else None


def comparison(shard: Figures | None, executor: Figures | None) -> list[list[str]]:
    """Return the lines that put a shard's requests beside those of its executor."""
    if executor is None:
        return [["REQUESTS", "its executor reports none, or is silent"]]
    lines = [
        ["REQUESTS", f"in the last {executor['window_s']:.0f}s"],
        ["this shard", _describe(shard) if shard else _NOT_LISTED],
        ["its executor", _describe(executor)],
    ]
    if median := format_latency(executor["median_shard_s"]):
        lines.append(["median shard", f"mean latency {median}"])
    if shard and shard["last_error"]:
        lines.append(["last error", shard["last_error"]])
    return lines


def _describe(figures: Figures) -> str:
    ratio, running = figures["error_ratio"], figures.get("running")  # an older node lacks it
    if ratio is None and figures["mean_s"] is None:
        return "none"
    text = f"{figures['per_s']:.2f}/s, {figures['errors']} failed ({ratio or 0:.1%})"
    if running:
        text += f", {running} still running"
    if figures["mean_s"] is None:
        return text
    mean, highest = format_latency(figures["mean_s"]), format_latency(figures["max_s"])
    return f"{text}, mean latency {mean}, highest {highest}"
