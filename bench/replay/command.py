"""Replays a load series under hashing, the Uber rule, the Mergify rule and our planner.

Executors are compared by their load in a trailing window: a day for hourly steps, an
hour for minute steps. `excess_over_best` is the hottest executor's excess over the best placement
in hindsight, averaged over the scored steps. Give several horizons as S,S,S. Each method uses its
own move cooldown: a minute for Cadence, an hour for Mergify and a quarter of the horizon for ours.
"""

import argparse
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bench.balance.ours import LEVELS, Ours
from bench.balance.rules import Mergify, Rule, Uber
from bench.chart import axis, lines, save
from bench.cli import make_parser
from bench.replay.play import Played, Setting, mean, play
from bench.replay.series import Series, read_series
from tests.rig.results import progress

CHART: Final = Path("bench/results/replay.svg")
UBER_COOLDOWN_S: Final = 60.0
MERGIFY_COOLDOWN_S: Final = 3600.0
OURS_COOLDOWN_RATIO: Final = 0.25
"""As a fraction of the horizon; the policy default."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """One method at one horizon."""

    series: str
    method: str
    level: str
    executors: int
    horizon_s: float
    excess_over_best: float
    moves: int
    moved_load: float
    moves_again: int
    steps_scored: int
    seconds: float


def played(
    series: Series, options: argparse.Namespace, horizon_s: float
) -> Iterator[tuple[str, Played]]:
    """Replay the series with each method."""
    rules: dict[str, tuple[Callable[[], Rule] | None, float]] = {
        "hash": (None, 0.0),
        "uber": (Uber, UBER_COOLDOWN_S),
        "mergify": (Mergify, MERGIFY_COOLDOWN_S),
        "ours": (lambda: Ours(*LEVELS[options.level]), horizon_s * OURS_COOLDOWN_RATIO),
    }
    for method, (rule, cooldown_s) in rules.items():
        progress(f"{series.name}: {method}, horizon {horizon_s:g} s")
        setting = Setting(options.executors, horizon_s, cooldown_s, on_after=series.window)
        yield method, play(series, None if rule is None else rule(), setting)


def row_of(
    series: Series, options: argparse.Namespace, horizon_s: float, method: str, result: Played
) -> Row:
    """Summarize one method's results."""
    return Row(
        series=series.name,
        method=method,
        level=options.level,
        executors=options.executors,
        horizon_s=horizon_s,
        excess_over_best=mean(result.excess),
        moves=result.moves,
        moved_load=result.moved_load,
        moves_again=result.moves_again,
        steps_scored=len(result.excess),
        seconds=result.seconds,
    )


def draw(series: Series, result: Played, options: argparse.Namespace) -> None:
    """Plot the hottest, mean and coldest executor over time."""
    hours = series.step_s / 3600.0
    track = [(at * hours, *values) for at, values in enumerate(result.track)]
    named = {
        name: [(one[0], one[1 + place]) for one in track]
        for place, name in enumerate(("hottest", "mean", "coldest"))
    }
    x = axis("hours", [one[0] for one in track])
    y = axis("load in the trailing window", [one[1] for one in track])
    title = f"{series.name} on {options.executors} executors, level {options.level}"
    mark = (series.window * hours, "balancer on")
    save(options.svg, lines(title, x, y, named, mark=mark))
    progress(f"drawn: {options.svg}")


def main(argv: Sequence[str]) -> int:
    options = _parser().parse_args(argv)
    series = read_series(options.series, is_weighed=options.weigh)
    for at, horizon_s in enumerate(options.horizon_s):
        for method, result in played(series, options, horizon_s):
            row = row_of(series, options, horizon_s, method, result)
            print(json.dumps(asdict(row)) if options.json else _line(row), flush=True)
            if method == "ours" and at == 0:
                draw(series, result, options)
    if options.json:
        print(json.dumps({"series": series.name, "level": options.level}))
    return 0


def _line(row: Row) -> str:
    return (
        f"horizon {row.horizon_s:9g} s  {row.method:8} {row.excess_over_best:7.1%} over the best"
        f"  {row.moves:6} moves ({row.moves_again} of a shard moved before)"
        f"  {row.moved_load:7.2f} times all load  {row.seconds:6.2f} s"
    )


def _parser() -> argparse.ArgumentParser:
    parser = make_parser("replay", __doc__)
    parser.add_argument("--series", type=Path, required=True, help="CSV load series per shard")
    parser.add_argument("--executors", type=int, required=True)
    parser.add_argument("--horizon-s", type=_seconds, required=True, help="S or S,S,S")
    parser.add_argument("--level", choices=list(LEVELS), default="default")
    parser.add_argument("--weigh", action="store_true", help="weight calls by mean duration")
    parser.add_argument("--svg", type=Path, default=CHART, help=f"default: {CHART}")
    return parser


def _seconds(text: str) -> tuple[float, ...]:
    return tuple(float(one) for one in text.split(","))
