"""Plays days on the real controller under each autoscaler, and on a fixed fleet."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import cos, fsum, inf, tau
from statistics import fmean
from typing import Final

from bench.day.autoscaler import (
    BY_CPU,
    BY_MEAN,
    BY_PEAK,
    CPU_TARGET,
    HIGH_MARK,
    PEAK_STABILISATION_S,
    POLL_S,
    STABILISATION_S,
    Autoscaler,
    Scrape,
    allowed_size,
)
from bench.day.ours import CAPACITY, DayFleet, make_policy
from bench.day.recording import DAY_S, SAMPLE_S, WARM_UP_S, Recording
from bench.day.score import Score
from bench.day.tables import Draws, crowded, unmet
from coordinator.core.model.policy import BalancerPolicy
from coordinator.core.queries.pools import executors_needed
from coordinator.core.queries.status import recent_load
from tests.rig.results import Table, print_progress

DEMAND: Final = 6.0
"""The mean demand before a shape is applied, in executors."""
START_S: Final = 30
"""The time that an added executor takes to join."""
DOUBLING_S: Final = 5400
_DOUBLING_SAMPLE: Final = (DOUBLING_S - WARM_UP_S) // SAMPLE_S
SERVED_RATIO: Final = 0.01
"""A minute's load counts as served if at most this share of it is avoidably above capacity."""

SHAPES: Final[Mapping[str, Callable[[int], float]]] = {
    "cycle": lambda second: 1.0 - 0.6 * cos(tau * second / DAY_S),
    "doubling": lambda second: 2.0 if second >= DOUBLING_S else 1.0,
}
MAIN_FILE: Final = "**`scaled-object.yaml`**"
AUTOSCALERS: Final = {
    MAIN_FILE: (BY_MEAN, STABILISATION_S),
    "`scaled-object-peak.yaml`": (BY_PEAK, PEAK_STABILISATION_S),
    "Mean CPU use": (BY_CPU, STABILISATION_S),
}


def can_double(day: Recording) -> bool:
    return DOUBLING_S in range(0, day.seconds, day.step_s)


def scrape(fleet: DayFleet) -> Scrape:
    """Read the metrics with the functions that the leader exports them with."""
    namespace, soft = fleet.namespace, fleet.soft_state
    loads = [recent_load(namespace, soft, name, fleet.now) for name in namespace.executors]
    known = [load / CAPACITY for load in loads if load is not None]
    return Scrape(
        needed=executors_needed(namespace, soft, fleet.fleet_totals()),
        recent_load=fsum(known) if known else None,
        cpu=fleet.moment.demand - fleet.moment.unmet,
    )


def play_autoscaled(day: Recording, scaler: Autoscaler, heartbeat_s: int) -> Score:
    policy = make_policy(BalancerPolicy(high_mark=HIGH_MARK), heartbeat_s)
    score, fleet = Score(), DayFleet(day.steps[0], policy, scaler.size, has_capacity=True)
    if scaler.triggers in (BY_CPU, ()):
        fleet.stop_capacity_advice()
    for second in range(0, day.seconds, heartbeat_s):
        fleet.set_loads(day.loads_at(second))
        score.record_demand(second, fleet.moment, scaler.size)
        if second % POLL_S < heartbeat_s:
            while len(fleet.executors) < min(scaler.sizes_within(START_S)):
                fleet.grow()
            scaler.poll(scrape(fleet))
            while len(fleet.executors) > scaler.size:
                fleet.shrink()
        score.record_moves(second, fleet.advance())
    return score


def served_after_s(score: Score) -> float:
    """The time from the doubling to the start of the first minute whose load is served."""
    moments, length = score.moments[_DOUBLING_SAMPLE:], 60 // SAMPLE_S
    for first in range(len(moments) - length + 1):
        minute = moments[first : first + length]
        avoidable = fsum(moment.avoidable for moment in minute)
        if avoidable <= SERVED_RATIO * fsum(moment.demand for moment in minute):
            return first * SAMPLE_S
    return inf


def _play_all(
    draws: Draws, shape: str | None, heartbeat_s: int, window_s: int | None
) -> dict[str, list[Score]]:
    """The fixed fleet has the mean size that the main file chose, before any doubling."""
    scores: dict[str, list[Score]] = {}
    for label, (triggers, own_window_s) in AUTOSCALERS.items():
        if shape and triggers is BY_CPU:  # a shape compares only what the manual offers
            continue
        print_progress(f"{draws[0].name}: {label.strip('*`')}")
        scores[label] = []
        for day in draws:
            size = allowed_size(fsum(day.steps[0].values()) / CPU_TARGET)
            scaler = Autoscaler(triggers, size, window_s or own_window_s)
            scores[label].append(play_autoscaled(day, scaler, heartbeat_s))
    end = _DOUBLING_SAMPLE if shape == "doubling" else None
    size = round(fmean(size for run in scores[MAIN_FILE] for size in run.sizes[:end]))
    scores["Fixed"] = [play_autoscaled(day, Autoscaler((), size), heartbeat_s) for day in draws]
    return scores


def _cells(runs: Sequence[Score], shape: str | None) -> Iterator[tuple[str, str]]:
    """Yield each column's heading and value."""
    sizes = [size for run in runs for size in run.sizes]
    yield "Executors: mean (range)", f"{fmean(sizes):.1f} ({min(sizes)} to {max(sizes)})"
    if shape == "doubling":
        served_s = fmean(map(served_after_s, runs))
        yield "Served after", "never" if served_s == inf else f"{served_s:.0f} s"
    else:
        yield "Changes", f"{fmean(run.changes_per_day for run in runs):.0f}"
        yield "Moves", f"{fmean(run.moves_per_day for run in runs):,.0f}"
    yield "Crowded", crowded(runs)
    yield "Above capacity", unmet(runs)


def compare(
    days: Sequence[Draws], shape: str | None, heartbeat_s: int, window_s: int | None
) -> Table:
    rows = []
    for recorded in days:
        draws = [day.scaled_to(DEMAND) for day in recorded]
        if shape:
            draws = [day.shaped(SHAPES[shape]) for day in draws]
        for label, runs in _play_all(draws, shape, heartbeat_s, window_s).items():
            rows.append({"Day": draws[0].name, "Fleet": label} | dict(_cells(runs, shape)))
    return Table(list(rows[0]), [list(row.values()) for row in rows])
