"""Scenarios from which a fleet with default settings must recover without an operator.

Docstrings give each scenario at its default size. Unless stated, there are 8 executors at 45 % of
capacity and 200 shards. Deadlines are seconds since the last `fleet.event`. A fleet is *level* if
every shard runs and the highest load is close to the best possible. An executor's *peak share* is
its highest load divided by the best possible. See harness.py for both.

Loads are fractions of one executor's capacity, and `fleet.case.size` overrides the number of
executors. `fleet.at_most(limit, value, description)` and `fleet.require` state requirements.

`warm_up` starts a fleet and lets it run, `declare(count, total)` adds shards with that total load,
and `join(n)` starts n executors. `fleet.serving` lists those that should carry load. `fleet.ledger`
has the starts, stops and failures that the executors saw since the first event. `running_within`
requires that every healthy shard runs at the deadline, and `level_within` that the fleet is level
then and for `stays_s` afterwards.
"""

import asyncio
from typing import Final

from tests.fleet.harness import LEVEL, SHARDS_PER_EXECUTOR, WARM_UP_S, Fleet, Scenario
from tests.fleet.process import NAMESPACE

LEASES_OVER_S: Final = 12.0
"""Long enough for the default lease of 10 s to expire."""
DRAIN_IN_FLIGHT: Final = 64
"""The default policy's limit on concurrent handoffs of a drain."""


async def _one_starts_early(fleet: Fleet, shards_each: int) -> None:
    size = fleet.case.size or 8
    await fleet.declare(count=shards_each * size, total=0.45 * size)
    fleet.join(1)
    await asyncio.sleep(20)
    fleet.event(f"{size - 1} executors join")
    fleet.join(size - 1)


async def no_loads(fleet: Fleet) -> None:
    """No loads are reported; one executor starts 20 s before the others."""
    fleet.workload.reporting = "none"
    await _one_starts_early(fleet, SHARDS_PER_EXECUTOR)
    await fleet.level_within(120, stays_s=1)
    fewest = min(len(process.running) for process in fleet.serving)
    fleet.require(fewest * LEVEL >= SHARDS_PER_EXECUTOR, f"an executor has only {fewest} shards")


async def idle_shards(fleet: Fleet) -> None:
    """add_load() per job, 6 % of the shards never get one; 4 executors become 8."""
    size = fleet.case.size or 8
    fleet.workload.reporting = "add_load"
    keys = await fleet.declare(count=SHARDS_PER_EXECUTOR * size, total=0.45 * (size // 2))
    for key in fleet.rng.sample(keys, round(0.06 * len(keys))):
        fleet.workload.demand[key] = 0.0
    fleet.join(size // 2)
    await asyncio.sleep(WARM_UP_S)
    fleet.event("scale-out")
    fleet.join(size - size // 2)
    await fleet.level_within(120)


async def mostly_idle(fleet: Fleet) -> None:
    """90 % of the shards never get work; 4 executors become 8, and shard counts even out too."""
    size = fleet.case.size or 8
    fleet.workload.reporting = "add_load"
    count = SHARDS_PER_EXECUTOR * size
    await fleet.declare(count=count // 10, total=0.45 * (size // 2))
    await fleet.declare(count=count - count // 10, total=0.0)
    fleet.join(size // 2)
    await asyncio.sleep(WARM_UP_S)
    fleet.event("scale-out")
    fleet.join(size - size // 2)
    await fleet.level_within(120, stays_s=0)
    counts = [len(process.running) for process in fleet.serving]
    fleet.at_most(0.2 * SHARDS_PER_EXECUTOR, max(counts) - min(counts), "difference in shards")


async def early_start(fleet: Fleet) -> None:
    """One executor starts 20 s before the others."""
    await _one_starts_early(fleet, SHARDS_PER_EXECUTOR)
    await fleet.level_within(120)


async def early_start_large(fleet: Fleet) -> None:
    """One executor starts 20 s before the others, with 2,000 shards."""
    await _one_starts_early(fleet, shards_each=250)
    await fleet.level_within(180)


async def scale_out(fleet: Fleet) -> None:
    """4 executors at 90 % become 8."""
    size = fleet.case.size or 8
    await fleet.warm_up(size // 2, used=0.9, shards=SHARDS_PER_EXECUTOR * size)
    fleet.event("scale-out")
    fleet.join(size - size // 2)
    await fleet.level_within(120)


async def scale_out_election(fleet: Fleet) -> None:
    """4 executors become 8, starts take 3 s, and the leader changes after the first moves."""
    size = fleet.case.size or 8
    await fleet.warm_up(size // 2, used=0.9, shards=2 * SHARDS_PER_EXECUTOR * size)
    fleet.workload.start_s = 3.0
    fleet.event("scale-out")
    joined = fleet.join(size - size // 2)
    for _ in range(60):
        if all(process.running for process in joined):
            break
        await asyncio.sleep(0.25)
    await fleet.cluster.elect()
    await fleet.level_within(120, stays_s=0)


async def hot_shard(fleet: Fleet) -> None:
    """After an hour at 65 %, one shard goes from 0.07 to 0.7 and saturates its executor."""
    size = fleet.case.size or 8
    await fleet.declare(count=SHARDS_PER_EXECUTOR * size - 1, total=0.65 * size - 0.07)
    (key,) = await fleet.declare(count=1, total=0.07)
    fleet.join(size)
    await asyncio.sleep(3600)
    fleet.event(f"{key} goes to 0.7")
    fleet.workload.demand[key] = 0.7
    await fleet.wait(180)
    fleet.at_most(1, max(process.load for process in fleet.working), "highest load after 180 s")
    await fleet.level_within(300)


async def all_replaced(fleet: Fleet) -> None:
    """All executors are killed; as many new names join once the leases are over."""
    size = fleet.case.size or 8
    await fleet.warm_up(size)
    fleet.event("all are killed")
    for process in fleet.serving:
        process.kill()
    await asyncio.sleep(LEASES_OVER_S)
    fleet.event("replacements join")
    fleet.join(size)
    await fleet.running_within(15)
    await fleet.level_within(300)


async def half_killed(fleet: Fleet) -> None:
    """3 of 6 executors are killed and not replaced."""
    size = fleet.case.size or 6
    await fleet.warm_up(size)
    fleet.event("half are killed")
    for process in fleet.rng.sample(fleet.serving, size // 2):
        process.kill()
    await fleet.running_within(90)
    await fleet.level_within(300)


async def database_down(fleet: Fleet) -> None:
    """Every start fails for 2 min while 4 executors become 8."""
    size, ledger = fleet.case.size or 8, fleet.ledger
    await fleet.warm_up(size // 2, used=0.9, shards=SHARDS_PER_EXECUTOR * size)
    fleet.event("the database goes down; scale-out")
    fleet.workload.is_database_down = True
    joined = fleet.join(size - size // 2)
    await asyncio.sleep(60)
    failures_minute_1, stops_minute_1 = len(ledger.failed_starts), ledger.stops
    await asyncio.sleep(60)
    failures_minute_2 = len(ledger.failed_starts) - failures_minute_1
    # The leader must back off: fewer attempts, and at most one more shard per new executor.
    fleet.at_most(
        0.75 * failures_minute_1,
        failures_minute_2,
        f"failed starts in minute 2, after {failures_minute_1} in minute 1",
    )
    fleet.at_most(len(joined), ledger.stops - stops_minute_1, "healthy shards stopped in minute 2")
    fleet.event("the database is back")
    fleet.workload.is_database_down = False
    await fleet.running_within(60)
    await fleet.level_within(300)
    fleet.at_most(0, len(fleet.parked), "healthy shards parked")


async def kills_and_pauses(fleet: Fleet) -> None:
    """Five random kills and pauses in 3 min, with 5 executors and 40 shards."""
    size = fleet.case.size or 5
    await fleet.warm_up(size, shards=8 * size)
    for _ in range(5):
        process = fleet.rng.choice(fleet.serving)
        if fleet.rng.random() < 0.5:
            fleet.event(f"{process.name} crashes")
            await fleet.crash(process)
        else:
            fleet.event(f"{process.name} is paused")
            process.pause()
            await asyncio.sleep(fleet.rng.uniform(12, 20))
            process.resume()
        await fleet.wait(fleet.rng.uniform(25, 45))
    await fleet.level_within(300)
    fleet.at_most(0, len(fleet.parked), "healthy shards parked")


async def join_then_leave(fleet: Fleet) -> None:
    """At 70 %, 3 executors leave 10 s after 3 joined."""
    size = fleet.case.size or 8
    await fleet.warm_up(size, used=0.7)
    leaving = fleet.rng.sample(fleet.serving, round(size * 3 / 8))
    fleet.event(f"{len(leaving)} join")
    fleet.join(len(leaving))
    await asyncio.sleep(10)
    fleet.event(f"{len(leaving)} leave")
    for process in leaving:
        process.terminate()
    await fleet.level_within(120)
    fleet.at_most(1, fleet.peak_load, "peak load")


async def rolling_restart(fleet: Fleet) -> None:
    """3 executors with 60 shards restart in turn, without version or back_within_s."""
    size = fleet.case.size or 3
    await fleet.warm_up(size, shards=20 * size)
    for process in fleet.serving:
        await asyncio.sleep(fleet.rng.uniform(3, 15))
        fleet.event(f"{process.name} restarts")
        await fleet.restart(process)
    fleet.event("the restart is complete")
    await fleet.level_within(120)
    fleet.at_most(LEVEL, max(fleet.peak_shares.values()), "peak share")


async def rolling_restart_no_loads(fleet: Fleet) -> None:
    """The rolling restart with executors that report no loads."""
    fleet.workload.reporting = "none"
    await rolling_restart(fleet)


async def canary(fleet: Fleet) -> None:
    """One canary of a new version; 2 min later one executor dies and one is drained."""
    await fleet.warm_up(fleet.case.size or 8, version="1")
    victim, drained = fleet.rng.sample(fleet.serving, 2)
    fleet.event("a canary joins")
    name = fleet.launch(version="2").name
    await asyncio.sleep(120)
    fleet.event(f"{victim.name} dies, {drained.name} is drained")
    victim.kill()
    await fleet.drain(drained)
    await fleet.running_within(180)
    fleet.at_most(LEVEL, fleet.peak_shares.get(name, 0.0), "the canary's peak share")


async def new_shards(fleet: Fleet) -> None:
    """1,000 new shards are added to 2,000 while one executor is empty."""
    size = fleet.case.size or 8
    cold = fleet.launch().name
    await asyncio.sleep(1)
    await fleet.operator.cordon_executor(NAMESPACE, cold)  # or the balancer fills it
    # Loads are unknown at placement, so heavier shards could overload an executor by chance alone.
    heaviest = 0.05
    await fleet.declare(count=250 * size, total=0.45 * size, heaviest=heaviest)
    fleet.join(size - 1)
    await asyncio.sleep(90)
    fleet.event("new shards are declared")
    await fleet.operator.uncordon_executor(NAMESPACE, cold)
    await fleet.declare(count=125 * size, total=0.225 * size, heaviest=heaviest)
    await fleet.level_within(300)
    fleet.at_most(1, fleet.peak_load, "peak load")


async def failing_executor(fleet: Fleet) -> None:
    """An executor joins that fails every start, for 20 min."""
    await fleet.warm_up((fleet.case.size or 8) - 1)
    fleet.event("a broken executor joins")
    fleet.workload.failing_executors.add(fleet.launch().name)
    await fleet.wait(120)
    early = set(fleet.ledger.failed_starts)
    await fleet.running_within(1200)
    fleet.at_most(10, len(fleet.ledger.failed_starts), "failed starts")
    demand = fleet.workload.demand
    # Later attempts are probes, which must risk only shards of at most the mean load.
    probes = [demand[key] for key, _ in fleet.ledger.failed_starts - early]
    fleet.require(probes, "the executor was never probed after the first 2 min")
    fleet.at_most(sum(demand.values()) / len(demand), max(probes, default=0), "heaviest probe")
    fleet.at_most(0, len(fleet.parked), "healthy shards parked")


async def crashing_executor(fleet: Fleet) -> None:
    """An executor crashes every minute for 20 min."""
    await fleet.warm_up(fleet.case.size or 8)
    process = fleet.rng.choice(fleet.serving)
    starts_per_life = []
    for _ in range(20):
        fleet.event(f"{process.name} crashes")
        process = await fleet.crash(process)
        await fleet.wait(60)
        starts_per_life.append(process.starts)
    fleet.at_most(10, sum(starts_per_life[2:]), "shards given to it after its third crash")
    await fleet.running_within(60)
    fleet.at_most(0, len(fleet.parked), "healthy shards parked")


async def slow_drain(fleet: Fleet) -> None:
    """One of 4 executors is drained of about 251 shards whose starts take 20 s."""
    size = fleet.case.size or 4
    await fleet.warm_up(size, shards=251 * size)
    process = max(fleet.serving, key=lambda process: len(process.running))
    fleet.workload.start_s = 20.0
    fleet.event(f"{process.name} is drained of {len(process.running)} shards")
    await fleet.drain(process)
    await fleet.running_within(400)
    fleet.at_most(DRAIN_IN_FLIGHT, fleet.ledger.peak_down, "shards down at once")
    fleet.at_most(0, len(process.running), "shards left on the drained executor")


async def undeclared_capacity(fleet: Fleet, unit: float = 40.0) -> None:
    """Loads are in requests/s and no capacity is declared; one executor is drained."""
    workload = fleet.workload
    workload.reporting, workload.unit, workload.declares_capacity = "add_load", unit, False
    await fleet.warm_up(fleet.case.size or 8)
    # Without a declared capacity, no view may show a utilisation or claim a capacity.
    views = await fleet.operator.executors(NAMESPACE)
    reported = sum(view.utilisation is not None for view in views)
    reported += sum(
        executor.has_capacity for executor in (await fleet.operator.balance(NAMESPACE)).executors
    )
    fleet.at_most(0, reported, "utilisations shown")
    process = fleet.rng.choice(fleet.serving)
    fleet.event(f"{process.name} is drained")
    await fleet.drain(process)
    await fleet.level_within(120)
    fleet.at_most(0, len(process.running), "shards left on the drained executor")


async def undeclared_capacity_low(fleet: Fleet) -> None:
    """The same at 0.9 requests/s per executor, which looks like 90 % of the default capacity."""
    await undeclared_capacity(fleet, unit=2.0)


RECOVERY: Final[tuple[Scenario, ...]] = (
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
