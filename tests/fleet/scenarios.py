"""Scenarios from which a fleet with default settings must recover without an operator.

They run in virtual time. Each docstring describes its scenario at the default size, which a run can
override. Unless stated, there are 8 executors at 45 % of their capacity, with 25 shards each. Loads
are fractions of one executor's capacity.

Deadlines count from the last `mark_event`. The counts in `fleet.ledger` and the peaks in
`fleet.monitor` count from the first. An executor's *imbalance* is its load divided by the best
possible load of the hottest executor. A fleet is *balanced* if every shard runs and no imbalance
exceeds `IMBALANCE_MAX`, which is 1.25. Serving executors are those that should carry load.

`test_defaults.py` and `bench/fleet.py` run them on a `SimulatedFleet`. Its `ledger` records the
executors' starts and stops, and its `require` methods record a failure without ending the scenario.
`require_balanced` waits for its deadline, and the fleet must then stay balanced for `and_for_s`, by
default 30 s. Executors report loads exactly ("set_load"), in random amounts ("add_load") or not at
all ("none").
"""

import asyncio
from typing import Final

from tests.fleet.harness import (
    SHARDS_PER_EXECUTOR,
    UTILISATION,
    WARM_UP_S,
    Scenario,
    SimulatedFleet,
)
from tests.fleet.monitor import IMBALANCE_MAX
from tests.fleet.process import NAMESPACE

LEASE_EXPIRY_S: Final = 12.0
"""Long enough for the default lease of 10 s to expire."""
DRAIN_HANDOFFS_MAX: Final = 64
"""The default policy's limit on concurrent handoffs of a drain."""


def _require_no_parked_shards(fleet: SimulatedFleet) -> None:
    """The scenarios here have no poison shard, so the leader must not blame and park any."""
    fleet.require_at_most("healthy shards parked", len(fleet.parked_shards), limit=0)


async def _start_one_executor_early(fleet: SimulatedFleet, shards_each: int) -> None:
    size = fleet.requested_size(default=8)
    await fleet.declare_shards(count=shards_each * size, total_load=UTILISATION * size)
    fleet.launch_executor()
    await asyncio.sleep(20)
    fleet.mark_event(f"{size - 1} executors join")
    fleet.launch_executors(size - 1)


async def no_loads(fleet: SimulatedFleet) -> None:
    """No loads are reported; one executor starts 20 s before the others."""
    fleet.workload.load_reporting = "none"
    await _start_one_executor_early(fleet, shards_each=SHARDS_PER_EXECUTOR)
    await fleet.require_balanced(after_event_s=120, and_for_s=1)
    fewest = min(len(process.running_shards) for process in fleet.serving_executors)
    fewest_allowed = SHARDS_PER_EXECUTOR / IMBALANCE_MAX
    fleet.require(fewest >= fewest_allowed, f"an executor has only {fewest} shards")


async def idle_shards(fleet: SimulatedFleet) -> None:
    """6 % of the shards never get work, and so never report a load; 4 executors become 8."""
    size = fleet.requested_size(default=8)
    fleet.workload.load_reporting = "add_load"
    keys = await fleet.declare_shards(
        count=SHARDS_PER_EXECUTOR * size, total_load=UTILISATION * (size // 2)
    )
    for key in fleet.rng.sample(keys, round(0.06 * len(keys))):
        fleet.workload.demand_by_shard[key] = 0.0
    fleet.launch_executors(size // 2)
    await asyncio.sleep(WARM_UP_S)
    fleet.mark_event("scale-out")
    fleet.launch_executors(size - size // 2)
    await fleet.require_balanced(after_event_s=120)


async def mostly_idle(fleet: SimulatedFleet) -> None:
    """90 % of the shards never get work; 4 executors become 8, and shard counts even out too."""
    size = fleet.requested_size(default=8)
    fleet.workload.load_reporting = "add_load"
    count = SHARDS_PER_EXECUTOR * size
    await fleet.declare_shards(count=count // 10, total_load=UTILISATION * (size // 2))
    await fleet.declare_shards(count=count - count // 10, total_load=0.0)
    fleet.launch_executors(size // 2)
    await asyncio.sleep(WARM_UP_S)
    fleet.mark_event("scale-out")
    fleet.launch_executors(size - size // 2)
    await fleet.require_balanced(after_event_s=120, and_for_s=0)
    counts = [len(process.running_shards) for process in fleet.serving_executors]
    if fleet.parameters.tenant_count:
        # Ordinary tenants are not idle, so they move for the counts only off a quiet executor.
        share = sum(counts) / len(counts)
        fleet.require_at_most("shards below the share", share - min(counts), limit=0.2 * share)
        return
    # The counts may differ by a fifth of their mean.
    fleet.require_at_most(
        "difference in shards", max(counts) - min(counts), limit=0.2 * SHARDS_PER_EXECUTOR
    )


async def early_start(fleet: SimulatedFleet) -> None:
    """One executor starts 20 s before the others."""
    await _start_one_executor_early(fleet, shards_each=SHARDS_PER_EXECUTOR)
    await fleet.require_balanced(after_event_s=120)


async def early_start_large(fleet: SimulatedFleet) -> None:
    """One executor starts 20 s before the others, with 2,000 shards."""
    await _start_one_executor_early(fleet, shards_each=250)
    await fleet.require_balanced(after_event_s=180)


async def scale_out(fleet: SimulatedFleet) -> None:
    """4 executors at 90 % of their capacity become 8."""
    size = fleet.requested_size(default=8)
    await fleet.start_and_warm_up(
        executor_count=size // 2, utilisation=0.9, shard_count=SHARDS_PER_EXECUTOR * size
    )
    fleet.mark_event("scale-out")
    fleet.launch_executors(size - size // 2)
    await fleet.require_balanced(after_event_s=120)


async def scale_out_election(fleet: SimulatedFleet) -> None:
    """4 executors become 8, starts take 3 s, and the leader changes after the first moves."""
    size = fleet.requested_size(default=8)
    await fleet.start_and_warm_up(
        executor_count=size // 2, utilisation=0.9, shard_count=2 * SHARDS_PER_EXECUTOR * size
    )
    fleet.workload.shard_start_s = 3.0
    fleet.mark_event("scale-out")
    joined = fleet.launch_executors(size - size // 2)
    for _ in range(60):  # wait up to 15 s until each new executor has a shard
        if all(process.running_shards for process in joined):
            break
        await asyncio.sleep(0.25)
    await fleet.cluster.elect()  # simulates a change of leader
    await fleet.require_balanced(after_event_s=120, and_for_s=0)


async def hot_shard(fleet: SimulatedFleet) -> None:
    """After an hour at 65 %, one shard's load goes from 0.07 to 0.7 and overloads its executor."""
    size = fleet.requested_size(default=8)
    await fleet.declare_shards(count=SHARDS_PER_EXECUTOR * size - 1, total_load=0.65 * size - 0.07)
    (key,) = await fleet.declare_shards(count=1, total_load=0.07)
    fleet.launch_executors(size)
    await asyncio.sleep(3600)
    fleet.mark_event(f"{key} goes to 0.7")
    fleet.workload.demand_by_shard[key] = 0.7
    await fleet.sleep_until(after_event_s=30)
    fleet.require_at_most(
        "highest load after 30 s", max(process.load for process in fleet.live_executors), limit=1
    )
    await fleet.require_balanced(after_event_s=300)


async def all_replaced(fleet: SimulatedFleet) -> None:
    """All executors are killed; as many with new names join once the leases have expired."""
    size = fleet.requested_size(default=8)
    await fleet.start_and_warm_up(executor_count=size)
    fleet.mark_event("all are killed")
    for process in fleet.serving_executors:
        process.kill()
    await asyncio.sleep(LEASE_EXPIRY_S)
    fleet.mark_event("replacements join")
    fleet.launch_executors(size)
    await fleet.require_all_running(after_event_s=15)
    await fleet.require_balanced(after_event_s=300)


async def half_killed(fleet: SimulatedFleet) -> None:
    """3 of 6 executors are killed and not replaced."""
    size = fleet.requested_size(default=6)
    await fleet.start_and_warm_up(executor_count=size)
    fleet.mark_event("half are killed")
    for process in fleet.rng.sample(fleet.serving_executors, size // 2):
        process.kill()
    await fleet.require_all_running(after_event_s=90)
    await fleet.require_balanced(after_event_s=300)


async def database_down(fleet: SimulatedFleet) -> None:
    """Every start fails for 2 min while 4 executors become 8."""
    size, ledger = fleet.requested_size(default=8), fleet.ledger
    await fleet.start_and_warm_up(
        executor_count=size // 2, utilisation=0.9, shard_count=SHARDS_PER_EXECUTOR * size
    )
    fleet.mark_event("the database goes down; scale-out")
    fleet.workload.is_database_down = True
    joined = fleet.launch_executors(size - size // 2)
    await asyncio.sleep(60)
    failures_in_minute_1, stops_in_minute_1 = len(ledger.failed_starts), ledger.stop_count
    await asyncio.sleep(60)
    failures_in_minute_2 = len(ledger.failed_starts) - failures_in_minute_1
    # The leader must back off. In the second minute it makes fewer attempts, and takes at most one
    # running shard away for each new executor.
    fleet.require_at_most(
        f"failed starts in minute 2, after {failures_in_minute_1} in minute 1",
        failures_in_minute_2,
        limit=0.75 * failures_in_minute_1,
    )
    fleet.require_at_most(
        "healthy shards stopped in minute 2",
        ledger.stop_count - stops_in_minute_1,
        limit=len(joined),
    )
    fleet.mark_event("the database is back")
    fleet.workload.is_database_down = False
    await fleet.require_all_running(after_event_s=60)
    await fleet.require_balanced(after_event_s=300)
    _require_no_parked_shards(fleet)


async def kills_and_pauses(fleet: SimulatedFleet) -> None:
    """Five random kills and pauses in 3 min, with 5 executors and 40 shards."""
    size = fleet.requested_size(default=5)
    await fleet.start_and_warm_up(executor_count=size, shard_count=8 * size)
    for _ in range(5):
        process = fleet.rng.choice(fleet.serving_executors)
        if fleet.rng.random() < 0.5:
            fleet.mark_event(f"{process.name} crashes")
            await fleet.crash_and_restart(process)
        else:
            fleet.mark_event(f"{process.name} is paused")
            process.pause()
            await asyncio.sleep(fleet.rng.uniform(12, 20))
            process.resume()
        await fleet.sleep_until(after_event_s=fleet.rng.uniform(25, 45))
    await fleet.require_balanced(after_event_s=300)
    _require_no_parked_shards(fleet)


async def join_then_leave(fleet: SimulatedFleet) -> None:
    """At 70 % utilisation, 3 executors leave 10 s after 3 joined."""
    size = fleet.requested_size(default=8)
    await fleet.start_and_warm_up(executor_count=size, utilisation=0.7)
    leaving = fleet.rng.sample(fleet.serving_executors, round(size * 3 / 8))
    fleet.mark_event(f"{len(leaving)} join")
    fleet.launch_executors(len(leaving))
    await asyncio.sleep(10)
    fleet.mark_event(f"{len(leaving)} leave")
    for process in leaving:
        process.terminate()
    await fleet.require_balanced(after_event_s=120)
    fleet.require_at_most("peak load", fleet.monitor.peak_load, limit=1)


async def rolling_restart(fleet: SimulatedFleet) -> None:
    """3 executors with 60 shards restart in turn, without a new version or a reservation."""
    size = fleet.requested_size(default=3)
    await fleet.start_and_warm_up(executor_count=size, shard_count=20 * size)
    for process in fleet.serving_executors:
        await asyncio.sleep(fleet.rng.uniform(3, 15))
        fleet.mark_event(f"{process.name} restarts")
        await fleet.restart(process)
    fleet.mark_event("the restart is complete")
    await fleet.require_balanced(after_event_s=120)
    fleet.require_at_most(
        "peak imbalance",
        max(fleet.monitor.peak_imbalance_by_executor.values()),
        limit=IMBALANCE_MAX,
    )


async def rolling_restart_no_loads(fleet: SimulatedFleet) -> None:
    """The rolling restart with executors that report no loads."""
    fleet.workload.load_reporting = "none"
    await rolling_restart(fleet)


async def canary(fleet: SimulatedFleet) -> None:
    """One executor of a new version joins; 2 min later an old one dies and one is drained."""
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=8), version="1")
    victim, drained = fleet.rng.sample(fleet.serving_executors, 2)
    fleet.mark_event("a canary joins")
    canary_name = fleet.launch_executor(version="2").name
    await asyncio.sleep(120)
    fleet.mark_event(f"{victim.name} dies, {drained.name} is drained")
    victim.kill()
    await fleet.drain(drained)
    await fleet.require_all_running(after_event_s=180)
    fleet.require_at_most(
        "the canary's peak imbalance",
        fleet.monitor.peak_imbalance_by_executor.get(canary_name, 0.0),
        limit=IMBALANCE_MAX,
    )


async def new_shards(fleet: SimulatedFleet) -> None:
    """1,000 new shards are added to 2,000 while one executor is empty."""
    size = fleet.requested_size(default=8)
    empty_executor = fleet.launch_executor().name
    await asyncio.sleep(1)
    # The cordon keeps the balancer from filling it.
    await fleet.operator.cordon_executor(NAMESPACE, empty_executor)
    # Loads are unknown at placement, so heavier shards could overload an executor by chance alone.
    shard_load_max = 0.05
    old_count, old_load = 250 * size, UTILISATION * size
    await fleet.declare_shards(old_count, old_load, shard_load_max)
    fleet.launch_executors(size - 1)
    await asyncio.sleep(90)
    fleet.mark_event("new shards are declared")
    await fleet.operator.uncordon_executor(NAMESPACE, empty_executor)
    await fleet.declare_shards(old_count // 2, old_load / 2, shard_load_max)
    await fleet.require_balanced(after_event_s=300)
    fleet.require_at_most("peak load", fleet.monitor.peak_load, limit=1)


async def failing_executor(fleet: SimulatedFleet) -> None:
    """An executor joins that fails every start, for 20 min."""
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=8) - 1)
    fleet.mark_event("a broken executor joins")
    fleet.workload.failing_executors.add(fleet.launch_executor().name)
    await fleet.sleep_until(after_event_s=120)
    early_failures = set(fleet.ledger.failed_starts)
    await fleet.require_all_running(after_event_s=1200)
    fleet.require_at_most("failed starts", len(fleet.ledger.failed_starts), limit=10)
    demand = fleet.workload.demand_by_shard
    # Later attempts are start probes, which may only risk shards of at most the mean load.
    later_failures = fleet.ledger.failed_starts - early_failures
    probe_loads = [demand[failure.key] for failure in later_failures]
    mean_shard_load = sum(demand.values()) / len(demand)
    fleet.require(bool(probe_loads), "the executor was never probed after the first 2 min")
    fleet.require_at_most("heaviest probe", max(probe_loads, default=0), limit=mean_shard_load)
    _require_no_parked_shards(fleet)


async def crashing_executor(fleet: SimulatedFleet) -> None:
    """An executor crashes every minute for 20 min."""
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=8))
    process = fleet.rng.choice(fleet.serving_executors)
    start_counts_after_each_crash = []
    for _ in range(20):
        fleet.mark_event(f"{process.name} crashes")
        process = await fleet.crash_and_restart(process)
        await fleet.sleep_until(after_event_s=60)
        start_counts_after_each_crash.append(process.start_count)
    # Each restart is a new process, which counts its shard starts from zero.
    starts_since_third_crash = sum(start_counts_after_each_crash[2:])
    fleet.require_at_most(
        "shards given to it after its third crash", starts_since_third_crash, limit=10
    )
    await fleet.require_all_running(after_event_s=60)
    _require_no_parked_shards(fleet)


async def slow_drain(fleet: SimulatedFleet) -> None:
    """One of 4 executors is drained of about 251 shards whose starts take 20 s."""
    size = fleet.requested_size(default=4)
    shards_each = 251  # more than `DRAIN_HANDOFFS_MAX`, so the drain takes several rounds
    await fleet.start_and_warm_up(executor_count=size, shard_count=shards_each * size)
    process = max(fleet.serving_executors, key=lambda process: len(process.running_shards))
    fleet.workload.shard_start_s = 20.0
    fleet.mark_event(f"{process.name} is drained of {len(process.running_shards)} shards")
    await fleet.drain(process)
    await fleet.require_all_running(after_event_s=400)
    fleet.require_at_most(
        "shards down at once", fleet.ledger.most_shards_down, limit=DRAIN_HANDOFFS_MAX
    )
    fleet.require_at_most(
        "shards left on the drained executor", len(process.running_shards), limit=0
    )


async def undeclared_capacity(
    fleet: SimulatedFleet, full_load_requests_per_s: float = 40.0
) -> None:
    """Loads are in requests/s and no capacity is declared; one executor is drained."""
    workload = fleet.workload
    workload.load_reporting = "add_load"
    workload.reported_full_load = full_load_requests_per_s
    workload.declares_capacity = False
    await fleet.start_and_warm_up(executor_count=fleet.requested_size(default=8))
    # Without a declared capacity, no view may show a utilisation or claim a capacity.
    executor_views = await fleet.operator.executors(NAMESPACE)
    with_utilisation = [view for view in executor_views if view.utilisation is not None]
    fleet.require_at_most("utilisations shown", len(with_utilisation), limit=0)
    balance_view = await fleet.operator.balance(NAMESPACE)
    with_capacity = [view for view in balance_view.executors if view.has_capacity]
    fleet.require_at_most("capacities shown", len(with_capacity), limit=0)
    process = fleet.rng.choice(fleet.serving_executors)
    fleet.mark_event(f"{process.name} is drained")
    await fleet.drain(process)
    await fleet.require_balanced(after_event_s=120)
    fleet.require_at_most(
        "shards left on the drained executor", len(process.running_shards), limit=0
    )


async def undeclared_capacity_low(fleet: SimulatedFleet) -> None:
    """As undeclared_capacity, at 0.9 requests/s each, which looks like 90 % of a capacity of 1."""
    # At 45 % of this full load, each executor serves 0.9 requests/s.
    await undeclared_capacity(fleet, full_load_requests_per_s=2.0)


RECOVERY_SCENARIOS: Final[tuple[Scenario, ...]] = (
    no_loads,
    idle_shards,
    mostly_idle,
    early_start,
    early_start_large,
    scale_out,
    scale_out_election,
    hot_shard,
    all_replaced,
    half_killed,
    database_down,
    kills_and_pauses,
    join_then_leave,
    rolling_restart,
    rolling_restart_no_loads,
    canary,
    new_shards,
    failing_executor,
    crashing_executor,
    slow_drain,
    undeclared_capacity,
    undeclared_capacity_low,
)
