"""Runs the compared systems on each day, and formats their scores."""

from collections.abc import Callable, Mapping, Sequence
from statistics import fmean
from typing import Final

from bench.day.ours import make_policy, play_ours
from bench.day.recording import Recording
from bench.day.rules import (
    HASHING,
    MERGIFY,
    MERGIFY_MARKS,
    UBER,
    Rule,
    lowest_hottest_ratio,
    play_rule,
)
from bench.day.score import Score
from coordinator.core.model.policy import BalancerPolicy
from tests.rig.results import Table, print_progress

Systems = Mapping[str, Rule | BalancerPolicy]
Draws = Sequence[Recording]
"""The draws of one day. The first is the recording itself."""
Scores = dict[str, list[list[Score]]]
"""For each system and day, the score of each draw."""

HASHED, OURS = "Hashing", "**Ours**"
OTHER_RULES: Final[Systems] = {
    "**Uber, 1 min**": UBER,
    "Uber, 5 min": UBER._replace(horizon_s=300),
    "Uber, 15 min": UBER._replace(horizon_s=900),
    "Mergify, 15 min": MERGIFY._replace(horizon_s=900),
    "**Mergify, 1 h**": MERGIFY,
}
RULES: Final[Systems] = {HASHED: HASHING, OURS: BalancerPolicy(), **OTHER_RULES}
POLICIES: Final[Systems] = {
    "Ours, 5 min": BalancerPolicy(smoothing_horizon_s=300.0),
    "**Ours, 1 h**": BalancerPolicy(),
    "Ours, 2 h": BalancerPolicy(smoothing_horizon_s=7200.0),
}
WITH_CAPACITY: Final[Systems] = {
    HASHED: HASHING,
    OURS: BalancerPolicy(),
    "Ours, marks 0.75 and 0.65": BalancerPolicy(high_mark=0.75, low_mark=0.65),
    "**Uber**": UBER,
    "**Mergify, marks 0.75 and 0.65**": MERGIFY_MARKS,
}
LARGE: Final[Systems] = {HASHED: HASHING, OURS: BalancerPolicy(), "**Uber**": UBER}

MEAN_LOAD: Final = 100.0
"""The mean load of an executor that has no capacity. The unit is arbitrary."""


def play_days(
    days: Sequence[Draws],
    systems: Systems,
    size: int,
    heartbeat_s: int,
    utilisation: float | None = None,
) -> Scores:
    """Play each day under each system. Executors have a capacity only with a `utilisation`."""
    scores: Scores = {label: [] for label in systems}
    for draws in days:
        for label, system in systems.items():
            print_progress(f"{draws[0].name}: {label.strip('*')}")
            runs = [_play(day, system, size, heartbeat_s, utilisation) for day in draws]
            scores[label].append(runs)
    return scores


def _play(
    day: Recording,
    system: Rule | BalancerPolicy,
    size: int,
    heartbeat_s: int,
    utilisation: float | None,
) -> Score:
    day, has_capacity = day.scaled_to(size * (utilisation or MEAN_LOAD)), utilisation is not None
    if isinstance(system, Rule):
        return play_rule(day, system, size, has_capacity=has_capacity)
    return play_ours(day, make_policy(system, heartbeat_s), size, has_capacity=has_capacity)


def lower_bound(draws: Draws, size: int) -> float:
    return fmean(lowest_hottest_ratio(day, size) for day in draws)


def balance_table(days: Sequence[Draws], scores: Scores, size: int) -> Table:
    bounds = ["Lower bound", *(f"{lower_bound(draws, size):.2f}" for draws in days)]
    return Table(_head("Hottest ÷ mean", days), [bounds, *_lines(scores, _hottest)])


def capacity_table(days: Sequence[Draws], scores: Scores) -> Table:
    lines = _lines(scores, lambda runs: f"{unmet(runs)}; {crowded(runs)}")
    return Table(_head("Demand above capacity; crowded demand", days), lines)


def large_table(days: Sequence[Draws], scores: Scores) -> Table:
    lines = _lines(scores, lambda runs: f"{_hottest(runs)}; {crowded(runs)}")
    return Table(_head("Hottest ÷ mean; crowded demand", days), lines)


def _head(figure: str, days: Sequence[Draws]) -> list[str]:
    return [f"{figure} (moves; moved load)", *(draws[0].name for draws in days)]


def _lines(scores: Scores, figure: Callable[[Sequence[Score]], str]) -> list[list[str]]:
    return [
        [label, *(f"{figure(runs)} ({_cost(runs)})" for runs in by_day)]
        for label, by_day in scores.items()
    ]


def _hottest(runs: Sequence[Score]) -> str:
    return f"{fmean(run.hottest_ratio for run in runs):.2f}"


def crowded(runs: Sequence[Score]) -> str:
    return f"{100 * fmean(run.crowded_ratio for run in runs):.2f} %"


def unmet(runs: Sequence[Score]) -> str:
    return f"{100 * fmean(run.unmet_ratio for run in runs):.1f} %"


def _cost(runs: Sequence[Score]) -> str:
    moves = fmean(run.moves_per_day for run in runs)
    return f"{moves:,.0f}; {fmean(run.moved_load_per_day for run in runs):.1f}"
