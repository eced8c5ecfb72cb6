"""A scenario with a seeded mix of scale-outs, losses, deploys, database outages and load shifts.

A *scenario* is a function that drives a `SimulatedFleet` and states what must hold.
`test_defaults.py` and `python -m bench fleet` run this one. `mark_event` logs an event, and
deadlines count from the last such call.

It runs in virtual time on simulated executors. Five minutes after the last event, the fleet must be
balanced: every shard runs, and the highest load is close to the best possible.

A shard's demand is its load as a fraction of one executor's capacity. Serving executors are those
that should carry load. An empty `version` means that the executors declare none.
"""

import asyncio
import math
from typing import Final

from tests.fleet.harness import SimulatedFleet
from tests.fleet.process import LoadReporting

UTILISATION_MAX: Final = 0.8
"""No event leaves more demand than this fraction of the capacity, so every shard has room."""
_LOAD_REPORTING_CHOICES: Final[tuple[LoadReporting, ...]] = ("set_load", "add_load", "none")
"""Executors report loads with one of the kit's two methods, or not at all."""


async def mixed(fleet: SimulatedFleet) -> None:
    """Two to four random events on 3 or 4 executors; balanced 5 min after the last."""
    rng, workload = fleet.rng, fleet.workload
    # A run may choose the number of executors.
    size = fleet.parameters.size or rng.randint(3, 4)
    (workload.load_reporting,) = rng.choices(_LOAD_REPORTING_CHOICES, weights=(2, 2, 1))
    await fleet.start_and_warm_up(
        executor_count=size,
        utilisation=rng.uniform(0.3, 0.65),
        shard_count=size * rng.randint(8, 12),
        version=rng.choice(("", "1")),
        warm_up_s=rng.uniform(20, 60),
    )
    events = [_scale_out, _kill_executors, _deploy, _database_outage]
    if workload.load_reporting != "none":
        events.append(_shift_load)
    for _ in range(rng.randint(2, 4)):
        await asyncio.sleep(rng.uniform(1, 40))
        cause_event = rng.choice(events)
        await cause_event(fleet)
    fleet.mark_event("the last event is over")
    await fleet.require_balanced(after_event_s=300, and_for_s=5)


async def _scale_out(fleet: SimulatedFleet) -> None:
    count = fleet.rng.randint(1, 3)
    fleet.mark_event(f"{count} join")
    fleet.launch_executors(count, fleet.serving_executors[0].version)


async def _kill_executors(fleet: SimulatedFleet) -> None:
    rng, serving = fleet.rng, fleet.serving_executors
    # In at least half of the cases, only one is killed.
    lost_count = rng.choice((1, rng.randint(1, len(serving))))
    lost = rng.sample(serving, lost_count)
    fleet.mark_event(f"killed: {' '.join(process.name for process in lost)}")
    for process in lost:
        process.kill()
    # Replace a random number of them, but at least enough to carry the demand.
    total_demand = sum(fleet.workload.demand_by_shard.values())
    needed_count = max(2, math.ceil(total_demand / UTILISATION_MAX))
    missing_count = needed_count - len(fleet.serving_executors)
    replaced = lost[: max(missing_count, rng.randint(0, len(lost)))]
    if replaced:
        await asyncio.sleep(rng.uniform(2, 30))
        fleet.mark_event(f"{len(replaced)} replacements join")
        keeps_names = rng.random() < 0.5
        for process in replaced:
            fleet.launch_executor(process.name if keeps_names else None, process.version)


async def _deploy(fleet: SimulatedFleet) -> None:
    old_version = fleet.serving_executors[0].version
    version = str(int(old_version) + 1) if old_version else ""
    # `restart` reuses the name of an executor. `replace` first starts one under a new name.
    deploy_step = fleet.rng.choice((fleet.restart, fleet.replace))
    fleet.mark_event(f"deploy by {deploy_step.__name__}, version {version or 'not given'}")
    for process in fleet.serving_executors:
        await asyncio.sleep(fleet.rng.uniform(1, 10))
        await deploy_step(process, version)


async def _database_outage(fleet: SimulatedFleet) -> None:
    """Make every start fail, during another event that causes starts."""
    fleet.mark_event("the database goes down")
    fleet.workload.is_database_down = True
    cause_starts = fleet.rng.choice((_scale_out, _kill_executors, _deploy))
    await cause_starts(fleet)
    await asyncio.sleep(fleet.rng.uniform(10, 120))
    fleet.mark_event("the database is back")
    fleet.workload.is_database_down = False


async def _shift_load(fleet: SimulatedFleet) -> None:
    """Make one shard heavy, or multiply the load of a quarter of the shards."""
    rng, demand = fleet.rng, fleet.workload.demand_by_shard
    if rng.random() < 0.5:
        key = rng.choice(list(demand))
        demand[key] = rng.uniform(0.3, 0.7)
        fleet.mark_event(f"{key} goes to {demand[key]:.2f}")
    else:
        factor = rng.choice((0.25, 2.0, 3.0))
        for key in rng.sample(list(demand), len(demand) // 4):
            demand[key] = min(0.7, demand[key] * factor)
        fleet.mark_event(f"a quarter of the shards go to {factor:g} times their load")
    # Scale all loads down if the total now exceeds UTILISATION_MAX of the capacity.
    scale = min(1.0, UTILISATION_MAX * len(fleet.serving_executors) / sum(demand.values()))
    for key in demand:
        demand[key] *= scale
