"""Scenarios in which a fleet with default settings must avoid needless moves and parks.

They guard against recovering faster (scenarios.py) at the cost of stability, and check that a
poison shard is still parked. They run in virtual time, with 25 shards per executor and at 45 % of
capacity unless stated. Loads are fractions of one executor's capacity.

Deadlines count from the last `mark_event`, and the counts in `fleet.ledger` from the first. A fleet
is *balanced* if every shard runs and the highest load is close to the best possible. Serving
executors are those that should carry load.

`test_defaults.py` and `bench/fleet.py` run them on a `SimulatedFleet`. Its `ledger` records the
executors' starts and stops, and its `require` methods record a failure without ending the scenario.
A run can override the number of executors (`requested_size`). A fleet is *at rest* once no shard
has stopped for 16 min. Executors report loads exactly ("set_load"), in random amounts ("add_load")
or not at all ("none").
"""

import asyncio
from typing import Final

from coordinator.core.planner.placement import IDLE_RATIO
from tests.fleet.harness import Scenario, SimulatedFleet
from tests.fleet.process import LoadReporting


async def at_rest(fleet: SimulatedFleet, load_reporting: LoadReporting = "add_load") -> None:
    """Nothing moves under steady, noisy load, nor across two elections; 4 executors."""
    fleet.workload.load_reporting = load_reporting  # "add_load" reports random amounts
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=4))
    await fleet.wait_until_at_rest()
    fleet.mark_event("at rest")
    await asyncio.sleep(300)
    stops_at_rest = fleet.ledger.stop_count
    fleet.require_at_most("shards stopped at rest", stops_at_rest, limit=0)
    for _ in range(2):
        fleet.mark_event("election")
        await fleet.cluster.elect()
        await asyncio.sleep(150)
    fleet.require_at_most(
        "shards stopped after elections", fleet.ledger.stop_count - stops_at_rest, limit=0
    )


async def at_rest_no_loads(fleet: SimulatedFleet) -> None:
    """The fleet at rest with executors that report no loads."""
    await at_rest(fleet, load_reporting="none")


async def nearly_idle(fleet: SimulatedFleet) -> None:
    """2 executors at 1 % of their capacity become 3; none of the 12 shards moves.

    With loads that one shard dominates, the new executor may get shards that have almost none.
    """
    fleet.workload.load_reporting = "add_load"
    size = fleet.requested_size(default=2)
    await fleet.start_and_warm_up(
        executor_count=size, utilisation=0.01, shard_count=6 * size, warm_up_s=20
    )
    fleet.mark_event("scale-out")
    joined = fleet.launch_executor()
    await fleet.sleep_until(after_event_s=240)
    demand = fleet.workload.demand_by_shard
    idle_below = IDLE_RATIO * sum(demand.values()) / size
    idle_received = sum(demand[key] < idle_below for key in joined.running_shards)
    fleet.require_at_most("shards stopped", fleet.ledger.stop_count, limit=idle_received)
    # The only reason that operators see for the lack of moves is "quiet": the load is too low.
    holds = await fleet.operator.holds()
    reasons = [hold.reason for hold in holds]
    fleet.require(reasons == ["quiet"], f"holds: {holds}")
    fleet.require(not any(hold.needs_attention for hold in holds), f"need attention: {holds}")


async def versioned_deploy(fleet: SimulatedFleet) -> None:
    """Executors of a new version replace the old ones in turn; each shard moves once."""
    await fleet.start_and_warm_up(
        executor_count=fleet.requested_size(default=8), version="1", warm_up_s=600
    )
    for process in fleet.serving_executors:
        fleet.mark_event(f"{process.name} is replaced")
        await fleet.replace(process, version="2")
        await asyncio.sleep(fleet.rng.uniform(3, 15))
    repeated = sum(count > 1 for count in fleet.ledger.moves_by_shard.values())
    fleet.require_at_most("shards that moved more than once", repeated, limit=0)
    await fleet.require_balanced(after_event_s=300)


async def poison_start(fleet: SimulatedFleet) -> None:
    """One of ten new shards fails to start on every executor; it alone is parked."""
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=5))
    fleet.mark_event("a shard that cannot start is declared")
    key = fleet.rng.choice(await fleet.declare_shards(count=10, total_load=0.1))
    fleet.workload.failing_shards.add(key)
    await fleet.require_all_running(after_event_s=300)
    fleet.require(
        set(fleet.parked_shards) == {key}, f"parked {fleet.parked_shards}, expected {key}"
    )


async def poison_crash(fleet: SimulatedFleet) -> None:
    """One shard crashes every executor that runs it; it alone is parked within 10 min."""
    size = fleet.requested_size(default=5)
    await fleet.start_and_warm_up(executor_count=size, shard_count=8 * size)
    key = fleet.rng.choice(list(fleet.workload.demand_by_shard))
    fleet.mark_event(f"{key} becomes poison")
    deadline = fleet.cluster.now() + 600
    while key not in fleet.parked_shards and fleet.cluster.now() < deadline:
        await asyncio.sleep(3)
        for process in fleet.live_executors:
            if key in process.running_shards:
                await fleet.crash_and_restart(process)
    await asyncio.sleep(30)
    fleet.require(
        set(fleet.parked_shards) == {key}, f"parked {fleet.parked_shards}, expected {key}"
    )
    # `require_all_running` ignores the shards that are made to fail.
    fleet.workload.failing_shards.add(key)
    fleet.mark_event("the other shards must run")
    await fleet.require_all_running(after_event_s=0)


async def square_wave(fleet: SimulatedFleet) -> None:
    """For 30 min, two of 4 executors get 1.6 times their load and two 0.4 times, in turns."""
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=4))
    await fleet.wait_until_at_rest()
    demand, moves = fleet.workload.demand_by_shard, fleet.ledger.moves_by_shard
    base_demand = dict(demand)
    first_half: set[str] = set()  # the shards of every second executor
    for process in fleet.serving_executors[::2]:
        first_half.update(process.running_shards)
    phase_lengths_s = (90, 30, 300)
    phase_s = phase_lengths_s[fleet.parameters.seed % len(phase_lengths_s)]
    fleet.mark_event(f"the load flips every {phase_s} s")
    moves_before_phase = []
    for phase in range(1800 // phase_s):
        moves_before_phase.append(moves.total())
        busy_half = first_half if phase % 2 == 0 else base_demand.keys() - first_half
        for key, load in base_demand.items():
            demand[key] = load * (1.6 if key in busy_half else 0.4)
        await asyncio.sleep(phase_s)
    # The balancer may react at first, but must then stop chasing the load.
    moves_at_half_time = moves_before_phase[len(moves_before_phase) // 2]
    late_moves = moves.total() - moves_at_half_time
    fleet.require_at_most("moves in the last 15 min", late_moves, limit=0.05 * len(base_demand))
    fleet.require_at_most("moves of one shard", max(moves.values(), default=0), limit=2)


async def brief_spikes(fleet: SimulatedFleet) -> None:
    """Every 2 min a shard saturates one of 4 executors for 20 s. With 3 s starts, nothing moves."""
    fleet.workload.shard_start_s = 3.0
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=4), utilisation=0.65)
    await fleet.wait_until_at_rest()
    demand = fleet.workload.demand_by_shard
    spike_load = 0.63  # takes an executor from about 65 % to about 128 % of its capacity
    for process in fleet.serving_executors:
        key = fleet.rng.choice(sorted(process.running_shards))
        fleet.mark_event(f"{key} spikes")
        demand[key] += spike_load
        await asyncio.sleep(20)
        demand[key] -= spike_load
        await asyncio.sleep(100)
    fleet.require_at_most("shards stopped", fleet.ledger.stop_count, limit=0)


STABILITY_SCENARIOS: Final[tuple[Scenario, ...]] = (
    at_rest,
    at_rest_no_loads,
    nearly_idle,
    versioned_deploy,
    poison_start,
    poison_crash,
    square_wave,
    brief_spikes,
)
