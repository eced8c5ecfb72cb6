"""Scenarios in which a fleet with default settings must avoid needless moves and parks.

They guard against recovering faster (scenarios.py) at the cost of stability, and check that a
poison shard is still parked. `Fleet`, in harness.py, provides the actions and requirements, such
as `at_most(limit, value, description)`. Its `ledger` counts stops and moves since the first
`fleet.event`. Loads are fractions of one executor's capacity.

`fleet.serving` lists the executors that should carry load, and `workload.demand` has each shard's
load. `workload.reporting` is how executors report it: "add_load" adds noise, and "none" reports
nothing. `come_to_rest` waits until shards have stopped moving. `running_within(s)` requires that
every healthy shard runs that long after the last event, and `level_within(s)` also that the highest
load is close to the best possible.
"""

import asyncio
from typing import Final

from tests.fleet.harness import Fleet, Scenario


async def at_rest(fleet: Fleet) -> None:
    """Nothing moves under steady, noisy load, nor across two elections; 4 executors."""
    if fleet.workload.reporting != "none":
        fleet.workload.reporting = "add_load"
    await fleet.warm_up(fleet.case.size or 4)
    await fleet.come_to_rest()
    fleet.event("at rest")
    await asyncio.sleep(300)
    stops_at_rest = fleet.ledger.stops
    fleet.at_most(0, stops_at_rest, "shards stopped at rest")
    for _ in range(2):
        fleet.event("election")
        await fleet.cluster.elect()
        await asyncio.sleep(150)
    fleet.at_most(0, fleet.ledger.stops - stops_at_rest, "shards stopped after elections")


async def at_rest_no_loads(fleet: Fleet) -> None:
    """The fleet at rest with executors that report no loads."""
    fleet.workload.reporting = "none"
    await at_rest(fleet)


async def nearly_idle(fleet: Fleet) -> None:
    """2 executors at 1 % of their capacity become 3; none of the 12 shards moves."""
    fleet.workload.reporting = "add_load"
    size = fleet.case.size or 2
    await fleet.warm_up(size, used=0.01, shards=6 * size, seconds=20)
    fleet.event("scale-out")
    fleet.join(1)
    await fleet.wait(240)
    fleet.at_most(0, fleet.ledger.stops, "shards stopped")
    # The balancer gives "quiet" as its only reason, and asks for no attention.
    holds = await fleet.operator.holds()
    fleet.require([(h.reason, h.needs_attention) for h in holds] == [("quiet", False)], f"{holds}")


async def versioned_deploy(fleet: Fleet) -> None:
    """Executors of a new version replace the old ones in turn; each shard moves once."""
    await fleet.warm_up(fleet.case.size or 8, version="1", seconds=600)
    for process in fleet.serving:
        fleet.event(f"{process.name} is replaced")
        await fleet.replace(process, "2")
        await asyncio.sleep(fleet.rng.uniform(3, 15))
    repeated = sum(count > 1 for count in fleet.ledger.moves.values())
    fleet.at_most(0, repeated, "shards that moved more than once")
    await fleet.level_within(300)


async def poison_start(fleet: Fleet) -> None:
    """One of ten new shards fails to start on every executor; it alone is parked."""
    await fleet.warm_up(fleet.case.size or 5)
    fleet.event("a shard that cannot start is declared")
    key = fleet.rng.choice(await fleet.declare(count=10, total=0.1))
    fleet.workload.failing_shards.add(key)
    await fleet.running_within(300)
    fleet.require(set(fleet.parked) == {key}, f"parked {fleet.parked}, expected {key}")


async def poison_crash(fleet: Fleet) -> None:
    """One shard crashes every executor that runs it; it alone is parked within 10 min."""
    size = fleet.case.size or 5
    await fleet.warm_up(size, shards=8 * size)
    key = fleet.rng.choice(list(fleet.workload.demand))
    fleet.event(f"{key} becomes poison")
    deadline = fleet.cluster.now() + 600
    while key not in fleet.parked and fleet.cluster.now() < deadline:
        await asyncio.sleep(3)
        for process in fleet.working:
            if key in process.running:
                await fleet.crash(process)
    await asyncio.sleep(30)
    fleet.require(set(fleet.parked) == {key}, f"parked {fleet.parked}, expected {key}")
    # `running_within` ignores the shards that are made to fail.
    fleet.workload.failing_shards.add(key)
    fleet.event("the other shards must run")
    await fleet.running_within(0)


async def square_wave(fleet: Fleet) -> None:
    """Two halves of 4 executors alternate between 1.6 and 0.4 times their load for 30 min."""
    await fleet.warm_up(fleet.case.size or 4)
    await fleet.come_to_rest()
    demand, moves = fleet.workload.demand, fleet.ledger.moves
    base = dict(demand)
    first_half = {key for process in fleet.serving[::2] for key in process.running}
    phase_s = (90, 30, 300)[fleet.case.seed % 3]
    fleet.event(f"the load flips every {phase_s} s")
    moves_before_phase = []
    for phase in range(1800 // phase_s):
        moves_before_phase.append(moves.total())
        for key, load in base.items():
            demand[key] = load * (1.6 if (key in first_half) == (phase % 2 == 0) else 0.4)
        await asyncio.sleep(phase_s)
    # The balancer may react at first, but must then stop chasing the load.
    late_moves = moves.total() - moves_before_phase[len(moves_before_phase) // 2]
    fleet.at_most(0.05 * len(base), late_moves, "moves in the last 15 min")
    fleet.at_most(2, max(moves.values(), default=0), "moves of one shard")


async def brief_spikes(fleet: Fleet) -> None:
    """Every 2 min a shard saturates one of 4 executors for 20 s; nothing moves."""
    await fleet.warm_up(fleet.case.size or 4, used=0.65)
    await fleet.come_to_rest()
    demand = fleet.workload.demand
    for process in fleet.serving:
        key = fleet.rng.choice(sorted(process.running))
        fleet.event(f"{key} spikes")
        # This takes the executor from about 65 % to about 128 % of its capacity.
        demand[key] += 0.63
        await asyncio.sleep(20)
        demand[key] -= 0.63
        await asyncio.sleep(100)
    fleet.at_most(0, fleet.ledger.stops, "shards stopped")


STABILITY: Final[tuple[Scenario, ...]] = (
    at_rest,
    at_rest_no_loads,
    nearly_idle,
    versioned_deploy,
    poison_start,
    poison_crash,
    square_wave,
    brief_spikes,
)
