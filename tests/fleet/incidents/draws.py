"""Draws crash incidents at random. Chosen scenes favour the rules that were made for them."""

import asyncio
import random
from dataclasses import dataclass
from typing import Any, Final, Literal

from tests.fleet.incidents.fleet import Fleet
from tests.fleet.incidents.play import Outcome, play
from tests.fleet.incidents.scenes import crash_loop
from tests.fleet.incidents.setup import KUBERNETES, SYSTEMD, Setup

DURATION_S: Final = 360.0
ONSET_S: Final = 10.0
"""The workers begin to crash within this time of each other."""

SHORTFALL_FACTOR: Final = 1.5
SHORTFALL_MARGIN: Final = 0.02


@dataclass(frozen=True, slots=True)
class Draw:
    """A fleet, and how its first `crashing` workers crash."""

    setup: Setup
    crashing: int
    uptime_s: float
    times: int | None
    """The crashes of each worker, after which it stays up. With None, they never end."""
    needs_tenants: bool
    """Whether a process stays up until it has a tenant."""

    def __str__(self) -> str:
        setup = self.setup
        supervisor = "Kubernetes" if setup.restart_delays_s == KUBERNETES else "systemd"
        crashes = "keep crashing" if self.times is None else f"crash {self.times} times"
        start = "their first tenant" if self.needs_tenants else "each start"
        return (
            f"{self.crashing} of {setup.workers} workers {crashes}, {self.uptime_s:g} s after"
            f" {start}; {100 * (setup.use or 0):.0f} % use, {setup.names} names, {supervisor}"
        )

    def play(self) -> Outcome:
        return play(self.incident, self.setup)

    async def incident(self, fleet: Fleet[Any]) -> None:
        fleet.targets.update(range(self.crashing))
        await asyncio.gather(*(self._crash(fleet, slot) for slot in range(self.crashing)))

    async def _crash(self, fleet: Fleet[Any], slot: int) -> None:
        await asyncio.sleep(fleet.rng(slot).uniform(0, ONSET_S))
        uptime_s = (0.8 * self.uptime_s, 1.2 * self.uptime_s)
        await crash_loop(fleet, slot, uptime_s, self.times, needs_tenants=self.needs_tenants)


def draw(seed: int) -> Draw:
    """Return the incident of this seed. In half of them, only one worker crashes."""
    rng = random.Random(f"incident {seed}")
    workers = rng.choice([2, 3, 4, 4, 6])
    names: Literal["default", "fixed"] = "default" if rng.random() < 2 / 3 else "fixed"
    setup = Setup(
        seed=seed,
        duration_s=DURATION_S,
        workers=workers,
        names=names,
        restart_delays_s=rng.choice([SYSTEMD, SYSTEMD, KUBERNETES]),
        use=rng.choice([0.3, 0.5, 0.7, 0.8]),
    )
    return Draw(
        setup,
        crashing=rng.choice([1, rng.randint(1, workers)]),
        uptime_s=rng.choice([3, 8, 20, 60]),
        times=rng.choice([2, 3, 5, None]),
        needs_tenants=rng.random() < 0.3,
    )


def loss_limit(outcome: Outcome) -> float:
    """Return the largest share that we may lose: 1.5 times that of hashing, plus two points."""
    return SHORTFALL_FACTOR * outcome.hashing.lost + SHORTFALL_MARGIN
