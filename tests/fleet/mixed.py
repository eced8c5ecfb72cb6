"""A seeded mix of scale-outs, losses, deploys, dependency outages and load shifts.

This is a scenario for harness.py. `fleet.serving` lists the simulated executors that should carry
load, and `workload.demand` has each shard's load as a fraction of one executor's capacity.
Executors report it with the kit's `set_load` or `add_load`, or not at all. A fleet is *level* if
every shard runs and the highest load is close to the best possible. An empty `version` means that
the executors declare none.
"""

import asyncio
import math
from typing import Final

from tests.fleet.harness import Fleet
from tests.fleet.process import Reporting

USED_MAX: Final = 0.8
"""No event leaves more demand than this fraction of the capacity, so every shard has room."""
_REPORTING: Final[tuple[Reporting, ...]] = ("set_load", "add_load", "none")


async def mixed(fleet: Fleet) -> None:
    """Two to four random events on 3 or 4 executors; level 5 min after the last."""
    rng, workload = fleet.rng, fleet.workload
    size = fleet.case.size or rng.randint(3, 4)
    (workload.reporting,) = rng.choices(_REPORTING, (2, 2, 1))
    await fleet.warm_up(
        size,
        used=rng.uniform(0.3, 0.65),
        shards=size * rng.randint(8, 12),
        version=rng.choice(("", "1")),
        seconds=rng.uniform(20, 60),
    )
    events = [_scale_out, _loss, _deploy, _outage]
    if workload.reporting != "none":
        events.append(_load_shift)
    for _ in range(rng.randint(2, 4)):
        await asyncio.sleep(rng.uniform(1, 40))
        await rng.choice(events)(fleet)
    fleet.event("the last event is over")
    await fleet.level_within(300, stays_s=5)


async def _scale_out(fleet: Fleet) -> None:
    count = fleet.rng.randint(1, 3)
    fleet.event(f"{count} join")
    fleet.join(count, fleet.serving[0].version)


async def _loss(fleet: Fleet) -> None:
    rng, serving = fleet.rng, fleet.serving
    lost = rng.sample(serving, rng.choice((1, rng.randint(1, len(serving)))))
    fleet.event(f"killed: {' '.join(process.name for process in lost)}")
    for process in lost:
        process.kill()
    # Replace a random number of them, but at least enough to carry the demand.
    needed = max(2, math.ceil(sum(fleet.workload.demand.values()) / USED_MAX))
    replaced = lost[: max(needed - len(fleet.serving), rng.randint(0, len(lost)))]
    if replaced:
        await asyncio.sleep(rng.uniform(2, 30))
        fleet.event(f"{len(replaced)} replacements join")
        keeps_names = rng.random() < 0.5
        for process in replaced:
            fleet.launch(process.name if keeps_names else None, process.version)


async def _deploy(fleet: Fleet) -> None:
    old = fleet.serving[0].version
    version = old and str(int(old) + 1)
    step = fleet.rng.choice((fleet.restart, fleet.replace))
    fleet.event(f"deploy by {step.__name__}, version {version or 'not given'}")
    for process in fleet.serving:
        await asyncio.sleep(fleet.rng.uniform(1, 10))
        await step(process, version)


async def _outage(fleet: Fleet) -> None:
    """Starts fail, during another event that causes starts."""
    fleet.event("the database goes down")
    fleet.workload.is_database_down = True
    await fleet.rng.choice((_scale_out, _loss, _deploy))(fleet)
    await asyncio.sleep(fleet.rng.uniform(10, 120))
    fleet.event("the database is back")
    fleet.workload.is_database_down = False


async def _load_shift(fleet: Fleet) -> None:
    rng, demand = fleet.rng, fleet.workload.demand
    if rng.random() < 0.5:
        key = rng.choice(list(demand))
        demand[key] = rng.uniform(0.3, 0.7)
        fleet.event(f"{key} goes to {demand[key]:.2f}")
    else:
        factor = rng.choice((0.25, 2.0, 3.0))
        for key in rng.sample(list(demand), len(demand) // 4):
            demand[key] = min(0.7, demand[key] * factor)
        fleet.event(f"a quarter of the shards go to {factor:g} times their load")
    # Scale all loads down if the total now exceeds USED_MAX of the capacity.
    scale = min(1.0, USED_MAX * len(fleet.serving) / sum(demand.values()))
    for key in demand:
        demand[key] *= scale
