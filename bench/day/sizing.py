"""Finds the fewest executors with which each rule serves a day.

A larger fleet can do worse by chance, so sizes are tried in ascending order instead of by
bisection. All measures are read from the same runs.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from statistics import fmean
from typing import Final, NamedTuple

from bench.day.ours import make_policy, play_ours
from bench.day.rules import MERGIFY_MARKS, MERGIFY_QUICK, UBER, play_hash, play_rule
from bench.day.score import Score
from bench.day.tables import HASHED, Draws
from coordinator.core.model.policy import BalancerPolicy
from tests.rig.results import Table, print_progress

HASHES: Final = 20
"""For each draw."""
SIZE_RATIO_MAX: Final = 8
"""The largest fleet that is tried, as a multiple of the mean demand."""
RULES: Final = {
    "Mergify's rule, 1 h": MERGIFY_MARKS,
    "Mergify's rule, 1 min": MERGIFY_QUICK,
    "Uber's rule": UBER,
}

Run = Callable[[int], Score]
"""Plays one draw under one rule, on this many executors."""


class Measure(NamedTuple):
    """A fleet is large enough if the mean of `ratio` over its runs is at most `limit`."""

    ratio: Callable[[Score], float]
    limit: float


MAIN_MEASURE: Final = "1 % crowded"
MEASURES: Final = {
    MAIN_MEASURE: Measure(lambda score: score.crowded_ratio, 0.01),
    "5 % crowded": Measure(lambda score: score.crowded_ratio, 0.05),
    "1 % avoidable": Measure(lambda score: score.avoidable_ratio, 0.01),
    "1 % crowded or paused": Measure(lambda score: score.crowded_ratio + score.paused_ratio, 0.01),
}


class Fit(NamedTuple):
    """The smallest fleet that meets a measure, and the means of its runs."""

    size: int
    ratio: float
    moves_per_day: float


def find_fewest(runs: Sequence[Run], sizes: range) -> dict[str, Fit]:
    """Return a fit for each measure that one of the sizes meets."""
    fits: dict[str, Fit] = {}
    for size in sizes:
        # The measures that this size can still meet. Further runs only add to their means.
        ratios = {name: 0.0 for name in MEASURES if name not in fits}
        moves = []
        for run in runs:
            if not ratios:
                break
            score = run(size)
            moves.append(score.moves_per_day)
            for name in list(ratios):
                ratios[name] += MEASURES[name].ratio(score) / len(runs)
                if ratios[name] > MEASURES[name].limit:
                    del ratios[name]
        fits |= {name: Fit(size, ratio, fmean(moves)) for name, ratio in ratios.items()}
    return fits


def list_runs(draws: Draws, heartbeat_s: int) -> Iterator[tuple[str, Sequence[Run]]]:
    """Yield each rule's label and runs."""
    yield HASHED, [partial(play_hash, day, seed=seed) for seed, day in enumerate([*draws] * HASHES)]
    for label, rule in RULES.items():
        yield label, [partial(play_rule, day, rule, has_capacity=True) for day in draws]
    policy = make_policy(BalancerPolicy(), heartbeat_s)
    yield (
        "**Shard Coordinator**",
        [partial(play_ours, day, policy, has_capacity=True) for day in draws],
    )


def unservable_ratio(draws: Draws, demand: int) -> float:
    """The share of the demand that single shards have above a whole executor."""
    scores = (play_hash(day.scaled_to(demand), size=1, seed=0) for day in draws)  # any placement
    return fmean(score.unmet_ratio - score.avoidable_ratio for score in scores)


def compare(days: Sequence[Draws], demand: int, heartbeat_s: int) -> tuple[Table, Table]:
    """Return tables for the main measure and for the rest. `demand` is a mean, in executors."""
    sizes = range(demand + 1, SIZE_RATIO_MAX * demand + 1)
    results: dict[str, list[Mapping[str, Fit]]] = {}
    for draws in days:
        for label, runs in list_runs([day.scaled_to(demand) for day in draws], heartbeat_s):
            print_progress(f"{draws[0].name}: {label.strip('*')}")
            results.setdefault(label, []).append(find_fewest(runs, sizes))

    def cells(label: str, measure: str, detail: Callable[[Fit], str]) -> list[str]:
        fits = (by_measure.get(measure) for by_measure in results[label])
        return [f"{fit.size} ({detail(fit)})" if fit else f"over {sizes[-1]}" for fit in fits]

    names = [draws[0].name for draws in days]
    fewest = [
        [label, *cells(label, MAIN_MEASURE, lambda fit: f"{fit.moves_per_day:,.0f}")]
        for label in results
    ]
    by_measure = [
        [measure, label, *cells(label, measure, lambda fit: f"{100 * fit.ratio:.2f} %")]
        for measure in MEASURES
        if measure != MAIN_MEASURE
        for label in results
    ]
    unservable = [f"{100 * unservable_ratio(draws, demand):.1f} %" for draws in days]
    by_measure.append(["Demand that no fleet can serve", "Any", *unservable])
    return (
        Table([f"Executors for {MAIN_MEASURE} demand (moves a day)", *names], fewest),
        Table(["Executors for this limit (share reached)", "Rule", *names], by_measure),
    )
