"""Draws a fleet, its jobs and up to three changes from a seed.

A rule that is tuned to a list of scenes learns that list. So tune on one range of seeds, and judge
on another. One scene is chaotic: compare means over many.
"""

import math
import random
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from bench.load.scenes import Event, Scene, Setup

GENERATED: Final = "generated"
WARM_UP_S: Final = 120
SCORED_S: Final = 150
HISTORY_S: Final = 240
"""Some warm-ups are this much longer, and have bursts that leave the smoothed loads too high."""

PEAK_MAX: Final = 0.95
"""In a fuller fleet no placement helps, so the changes are drawn again."""

GROUPS: Final[dict[str, Callable[[Scene], bool]]] = {
    "All": lambda _: True,
    "Jobs under 50 ms": lambda scene: scene.job_s < 0.05,
    "Jobs over 300 ms": lambda scene: scene.job_s > 0.3,
    "Two or three workers": lambda scene: scene.workers <= 3,
    "Over 12 workers": lambda scene: scene.workers > 12,
    "Starts over 0.5 s, in `in_use()`": lambda scene: _is_slow(scene) and not scene.is_start_hidden,
    "Starts over 0.5 s, outside it": lambda scene: _is_slow(scene) and scene.is_start_hidden,
    "Cold caches": lambda scene: scene.cold_factor > 1.0,
    "Workers report `backlog`": lambda scene: scene.reports_backlog,
    "Earlier bursts": lambda scene: scene.warm_up_s > scene.setup.warm_up_s,
}


def _is_slow(scene: Scene) -> bool:
    return scene.setup.start_s > 0.5


def generate(setup: Setup) -> Scene:
    """Draw the scene of the setup's seed."""
    rng = random.Random(f"scene {setup.seed}")

    def log_uniform(low: float, high: float) -> float:
        return math.exp(rng.uniform(math.log(low), math.log(high)))

    workers = setup.workers or round(log_uniform(2, 30))
    tenants = round(log_uniform(max(10, 3 * workers), 2000))
    skew, utilisation, job_s = rng.uniform(0, 2), rng.uniform(0.4, 0.9), log_uniform(0.005, 2)
    start_s = rng.choice([rng.uniform(0, 0.1), log_uniform(0.1, 5)])
    scene = Scene(replace(setup, scene="steady", workers=workers, start_s=start_s))
    scene.seconds, scene.job_s, scene.late_s = setup.seconds or SCORED_S, job_s, 1 + 4 * job_s
    scene.has_unequal_jobs, scene.is_start_hidden = rng.random() < 0.5, rng.random() < 0.3
    scene.loads = [rng.lognormvariate(0, skew) for _ in range(tenants)]
    scene.scale_to(utilisation)
    changes = _Changes(scene, rng)
    while changes.peak() > PEAK_MAX:
        changes = _Changes(scene, rng)
    if rng.random() < 0.2:
        scene.cold_factor, scene.cold_s = rng.uniform(1.2, 3), log_uniform(2, 20)
    if rng.random() < 0.2:
        scene.reports_backlog, scene.is_cost_hidden = True, rng.random() < 0.5
    if rng.random() < 0.3:
        changes.add_history()
    changes.apply()
    return scene


class _Rise(NamedTuple):
    load: float
    since: float
    until: float = math.inf


def _added_load(rises: list[_Rise], now: float) -> float:
    return sum(rise.load for rise in rises if rise.since <= now < rise.until)


class _Changes:
    """One to three changes, which begin in the first half of the scored time."""

    def __init__(self, scene: Scene, rng: random.Random) -> None:
        self._scene, self._rng = scene, rng
        self._rises: dict[int, list[_Rise]] = defaultdict(list)
        self._events: list[Event] = []
        of_tenants = (self._step, self._ramp, self._burst, self._spikes, self._group)
        of_workers = (self._throttle, self._crash, self._deploy)
        kinds = rng.sample(of_tenants + of_workers, rng.randint(1, 3))
        self._unchanged = rng.sample(range(len(scene.loads)), len(scene.loads))
        for add_change in kinds:
            add_change(rng.randrange(math.ceil(scene.seconds / 2)))

    def peak(self) -> float:
        """The highest demand, as a part of what the running workers can do."""
        speeds, peak = dict.fromkeys(range(self._scene.workers), 1.0), 0.0
        usual, rises = sum(self._scene.loads), [r for own in self._rises.values() for r in own]
        for now in range(self._scene.seconds):
            for at, kind, worker, slowdown in self._events:
                if at == now and (kind == "add" or speeds[worker]):
                    speeds[worker] = 1 / slowdown if kind in ("add", "throttle") else 0.0
            speed = sum(speeds.values())
            peak = max(peak, (usual + _added_load(rises, now)) / speed if speed else math.inf)
        return peak

    def add_history(self) -> None:
        """Add two periods of bursts, which have ended when the scored time begins."""
        scene, rng = self._scene, self._rng
        scene.warm_up_s += HISTORY_S
        count = 1 + scene.workers // 8
        room = (PEAK_MAX * scene.workers - sum(scene.loads)) / count
        for since in (-HISTORY_S, -HISTORY_S / 2):
            for tenant in rng.sample(range(len(scene.loads)), count):
                load = min(room, 0.85 - scene.loads[tenant])
                self._rises[tenant].append(_Rise(load, since, since + rng.uniform(30, 90)))

    def apply(self) -> None:
        scene = self._scene
        scene.events = self._events
        for tenant, rises in self._rises.items():
            times = {at for rise in rises for at in (rise.since, rise.until) if at < math.inf}
            for at in sorted(times):
                scene.changes[tenant].append((at, scene.loads[tenant] + _added_load(rises, at)))

    def _draw_tenants(self, count: int = 0) -> list[tuple[int, float]]:
        """Return tenants, each with an added load with which it still fits on a worker."""
        count = count or self._rng.randint(1, 1 + self._scene.workers // 8)
        tenants, loads = [self._unchanged.pop() for _ in range(count)], self._scene.loads
        return [(one, min(self._rng.uniform(0.2, 0.8), 0.85 - loads[one])) for one in tenants]

    def _step(self, at: int) -> None:
        for tenant, load in self._draw_tenants():
            self._rises[tenant].append(_Rise(load, at))

    def _ramp(self, at: int) -> None:
        for tenant, load in self._draw_tenants():
            gap_s = self._rng.uniform(2, 8)
            self._rises[tenant] += [_Rise(load / 10, at + gap_s * step) for step in range(10)]

    def _burst(self, at: int) -> None:
        for tenant, load in self._draw_tenants():
            self._rises[tenant].append(_Rise(load, at, at + self._rng.uniform(10, 60)))

    def _spikes(self, at: int) -> None:
        rng = self._rng
        tenants, gap_s, length_s = self._draw_tenants(3), rng.randint(10, 40), rng.uniform(1, 8)
        for since in range(at % gap_s, self._scene.seconds, gap_s):
            tenant, load = rng.choice(tenants)
            self._rises[tenant].append(_Rise(load, since, since + length_s))

    def _group(self, at: int) -> None:
        factor = self._rng.uniform(0.5, 2)
        for _ in range(len(self._unchanged) // 5):
            tenant = self._unchanged.pop()
            self._rises[tenant].append(_Rise(min(factor * self._scene.loads[tenant], 0.35), at))

    def _throttle(self, at: int) -> None:
        worker = self._rng.randrange(self._scene.workers)
        self._events.append(Event(at, "throttle", worker, self._rng.uniform(1.3, 4)))

    def _crash(self, at: int) -> None:
        rng, workers = self._rng, self._scene.workers
        self._events.append(Event(at, "lose", rng.randrange(workers)))
        if rng.random() < 0.5:
            self._events.append(Event(at + rng.randint(15, 60), "add", 2 * workers))

    def _deploy(self, at: int) -> None:
        workers = self._scene.workers
        gap_s, at_once = self._rng.randint(6, 15), math.ceil(workers / 4)
        for old in range(workers):
            since = at + old // at_once * gap_s
            self._events += [Event(since, "add", workers + old), Event(since + 3, "stop", old)]
