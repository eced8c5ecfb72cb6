"""Runs the compared systems on each day, and formats their scores."""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

from bench.day.autoscaler import play_autoscaled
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
Scores = dict[str, list[Score]]
"""For each system, its score on each day."""

HASHED, OURS = "Hashing", "**Ours**"
RULES: Final[Systems] = {
    HASHED: HASHING,
    OURS: BalancerPolicy(),
    "**Uber, 1 min**": UBER,
    "Uber, 5 min": UBER._replace(horizon_s=300),
    "Uber, 15 min": UBER._replace(horizon_s=900),
    "Mergify, 15 min": MERGIFY._replace(horizon_s=900),
    "**Mergify, 1 h**": MERGIFY,
}
POLICIES: Final[Systems] = {
    "**Ours, 1 h**": BalancerPolicy(),
    "Ours, 2 h": BalancerPolicy(smoothing_horizon_s=7200.0),
    "Ours, 5 min, both gaps 0.3": BalancerPolicy(
        smoothing_horizon_s=300.0, start_gap=0.3, stop_gap=0.3
    ),
}
WITH_CAPACITY: Final[Systems] = {
    HASHED: HASHING,
    OURS: BalancerPolicy(),
    "Ours, marks 0.75 and 0.65": BalancerPolicy(high_mark=0.75, low_mark=0.65),
    "**Uber**": UBER,
    "**Mergify, marks 0.75 and 0.65**": MERGIFY_MARKS,
}

MEAN_LOAD: Final = 100.0
"""The mean load of an executor that has no capacity. The unit is arbitrary."""
AUTOSCALED_DEMAND: Final = 6.0
"""The mean demand on an autoscaled fleet, in executors."""


def play_days(
    days: Sequence[Recording],
    systems: Systems,
    size: int,
    heartbeat_s: int,
    utilisation: float | None = None,
) -> Scores:
    """Play each day under each system. Executors have a capacity only with a `utilisation`."""
    scores: Scores = {label: [] for label in systems}
    has_capacity = utilisation is not None
    for recorded in days:
        day = recorded.scaled_to(size * (utilisation or MEAN_LOAD))
        for label, system in systems.items():
            print_progress(f"{day.name}: {label.strip('*')}")
            if isinstance(system, Rule):
                scores[label].append(play_rule(day, system, size, has_capacity=has_capacity))
            else:
                policy = make_policy(system, heartbeat_s)
                scores[label].append(play_ours(day, policy, size, has_capacity=has_capacity))
    return scores


def balance_table(days: Sequence[Recording], scores: Scores, size: int) -> Table:
    lines = [["Lower bound", *(f"{lowest_hottest_ratio(day, size):.2f}" for day in days)]]
    for label, own in scores.items():
        lines.append([label, *(f"{one.hottest_ratio:.2f} ({_moves(one)})" for one in own)])
    return Table(["Hottest ÷ mean (moves a day)", *(day.name for day in days)], lines)


def capacity_table(days: Sequence[Recording], scores: Scores) -> Table:
    lines = [
        [label, *(f"{_unmet(one)} ({_moves(one)})" for one in own)] for label, own in scores.items()
    ]
    return Table(["Demand above capacity (moves a day)", *(day.name for day in days)], lines)


def compare_autoscalers(days: Sequence[Recording], heartbeat_s: int) -> Table:
    lines = []
    for day in days:
        for label, by_cpu in (("`executors_needed`", False), ("Mean CPU use", True)):
            print_progress(f"{day.name}: {label}")
            score = play_autoscaled(day.scaled_to(AUTOSCALED_DEMAND), heartbeat_s, by_cpu=by_cpu)
            sizes = f"{fmean(score.sizes):.1f} ({min(score.sizes)} to {max(score.sizes)})"
            lines.append([day.name, label, sizes, _unmet(score), _moves(score)])
    head = ["Day", "Scaled by", "Executors: mean (range)", "Demand above capacity", "Moves a day"]
    return Table(head, lines)


def _moves(score: Score) -> str:
    return f"{score.moves_per_day:,.0f}"


def _unmet(score: Score) -> str:
    return f"{100 * score.unmet_ratio:.1f} %"
