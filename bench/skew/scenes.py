"""The scenes of the skew benchmark, and the requests that are drawn for them.

A *load* is the part of one worker's capacity that a key needs. A scene's change is at time 0, so
the requests of the warm-up are due at negative times.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

WORKER_COUNT: Final = 4
TOTAL_LOAD: Final = 0.7 * WORKER_COUNT
HOT_KEY_COUNT: Final = 3
"""This many keys with the most load are scored apart from the others."""


@dataclass(frozen=True, slots=True)
class Scene:
    label: str
    bottleneck: Literal["loop", "socket", "pool"] = "loop"
    risen_load: float | None = None
    """The load that one light key has from time 0."""
    has_late_worker: bool = False
    """Whether the warm-up has half the traffic, and the last worker joins after time 0."""
    key_count: int = 100
    load_max: float = 0.6
    """Of every key but the one that turns hot."""
    mean_cost_s: float = 0.06
    cost_spread: float = 2.0
    """A key's requests cost this many times more or less than a typical key's, or the same."""
    slots: int = 1
    """How many requests a worker can serve at once."""
    slow_s: float = 1.0
    timeout_s: float = 5.0


SCENES: Final = {
    "hot": Scene("A key turns hot", risen_load=0.65),
    "giant": Scene("A key needs 1.3 workers", risen_load=1.3, key_count=40, load_max=0.3),
    "sockets": Scene("WebSocket messages", "socket", risen_load=0.65),
    "pool": Scene("A pool", "pool", risen_load=0.65, mean_cost_s=0.3, slots=4),
    "long": Scene(
        "A pool, answers of 2 s",
        "pool",
        risen_load=0.65,
        mean_cost_s=2.0,
        cost_spread=1.5,
        slots=8,
        slow_s=6.0,
        timeout_s=20.0,
    ),
    "steady": Scene("Steady skew"),
    "added": Scene("An added worker", has_late_worker=True),
}


class Timing(NamedTuple):
    warm_up_s: float
    measured_s: float

    @property
    def late_worker_s(self) -> float:
        """When a late worker joins."""
        return self.measured_s / 6


class Request(NamedTuple):
    due_s: float
    key: str
    cost_s: float
    is_hot: bool


def draw_requests(scene: Scene, timing: Timing, seed: int) -> list[Request]:
    """Return the requests of one draw, in the order in which they are due."""
    rng = random.Random(seed)
    keys = [f"{rng.getrandbits(48):012x}" for _ in range(scene.key_count)]
    factors = {key: scene.cost_spread ** rng.randint(-1, 1) for key in keys}
    rising_key = keys[len(keys) // 2]
    factors[rising_key] = 1.0
    weights = {key: factors[key] / rank for rank, key in enumerate(keys, start=1)}
    before = after = share_load(weights, TOTAL_LOAD, scene.load_max)
    if scene.risen_load is not None:
        del weights[rising_key]
        others = share_load(weights, TOTAL_LOAD - scene.risen_load, scene.load_max)
        before = others | {rising_key: min(others.values())}
        after = others | {rising_key: scene.risen_load}
    if scene.has_late_worker:
        before = {key: load / 2 for key, load in after.items()}
    # With this cost for a typical key, the measured requests have the scene's mean cost.
    typical_s = scene.mean_cost_s * sum(after[key] / factors[key] for key in keys) / TOTAL_LOAD
    costs_s = {key: typical_s * factor for key, factor in factors.items()}
    requests = []
    for loads, begin_s, end_s in (before, -timing.warm_up_s, 0.0), (after, 0.0, timing.measured_s):
        hot_keys = _heaviest(loads)
        for key, load in loads.items():
            due_s, per_s = begin_s, load * scene.slots / costs_s[key]
            while (due_s := due_s + rng.expovariate(per_s)) < end_s:
                cost_s = costs_s[key] * rng.uniform(0.5, 1.5)
                requests.append(Request(due_s, key, cost_s, key in hot_keys))
    return sorted(requests)


def share_load(weights: Mapping[str, float], total: float, load_max: float) -> dict[str, float]:
    """Divide `total` by weight. What a key would get above `load_max` goes to the lighter ones."""
    loads, weight_left = {}, sum(weights.values())
    for key in sorted(weights, key=weights.__getitem__, reverse=True):
        loads[key] = min(load_max, total * weights[key] / weight_left)
        total -= loads[key]
        weight_left -= weights[key]
    return loads


def _heaviest(loads: Mapping[str, float]) -> Sequence[str]:
    return sorted(loads, key=loads.__getitem__)[-HOT_KEY_COUNT:]
