"""The events of a life. Each that is no fault returns how many starts it needs."""

import asyncio
import math

from shard_coordinator import errors
from tests.fleet.lives.promises import Promise
from tests.fleet.lives.worker import NAMESPACE


async def rolling(fleet, _judge):
    fleet.release += 1
    first, *others = fleet.workers
    await fleet.restart(first)
    for old in others:
        await asyncio.sleep(fleet.spec.pace_s)
        await fleet.restart(old)
    return len(fleet.loads) + (2 * fleet.share() if others else 0)


async def surge(fleet, _judge):
    fleet.release += 1
    for old in fleet.workers.copy():
        fleet.start()
        await asyncio.sleep(fleet.spec.pace_s)
        await fleet.stop(old)
    return len(fleet.loads)


async def blue_green(fleet, _judge):
    fleet.release += 1
    old = fleet.workers.copy()
    await fleet.start_many([None] * len(old))
    await asyncio.sleep(fleet.spec.pace_s)
    await fleet.stop(*old)
    return len(fleet.loads)


async def restart_all(fleet, _judge):
    fleet.release += 1
    hosts = [worker.host for worker in fleet.workers]
    await fleet.stop(*fleet.workers)
    await asyncio.sleep(2)
    await fleet.start_many(hosts)
    return len(fleet.loads)


async def scale_out(fleet, _judge):
    count = fleet.rng.randint(1, 2)
    await fleet.start_many([None] * count)
    return count * fleet.share()


async def scale_in(fleet, _judge):
    worker = fleet.rng.choice(fleet.workers)
    held = len(worker.running)
    await fleet.stop(worker)
    return held


async def crash(fleet, _judge):
    worker = fleet.rng.choice(fleet.workers)
    held = len(worker.running)
    fleet.kill(worker)
    await asyncio.sleep(fleet.rng.choice([2, 2, 30]))
    fleet.start(worker.host)
    return held + fleet.share()


async def drain(fleet, judge):
    worker = fleet.rng.choice(fleet.workers)
    held, fleet.drained_host = len(worker.running), worker.host
    try:
        await fleet.operator.drain_host(NAMESPACE, worker.host, reason="maintenance")
    except errors.Conflict as error:
        if not fleet.is_full():
            judge.record(Promise.NO_ALARM, f"drain refused: {error}")
        fleet.drained_host = None
        return 0
    await judge.settle()
    if "Blocked" in await judge.alerts():
        judge.record(Promise.NO_ALARM, "alert Blocked")
    await fleet.operator.undrain_host(NAMESPACE, worker.host)
    fleet.drained_host, judge.event = None, "undrain"
    return held + fleet.share()


async def election(fleet, _judge):
    await fleet.cluster.elect(fleet.rng.uniform(0.5, 2))
    return 0


async def new_tenants(fleet, _judge):
    count = math.ceil(len(fleet.loads) * fleet.rng.uniform(0, 0.2))
    for load in fleet.rng.choices(list(fleet.loads.values()), k=count):
        fleet.loads[f"t{len(fleet.loads)}"] = load
    return count


async def broken_tenant(fleet, judge):
    began_at, key = fleet.now(), fleet.rng.choice(list(fleet.loads))
    fleet.trace(f"== {key} breaks")
    fleet.broken.add(key)
    await judge.watch_fault(wrong_kind="backed_off")
    fleet.broken.clear()
    if count := fleet.starts_since(began_at, besides=key):
        judge.record(Promise.ISOLATES, f"{count} starts")


async def broken_worker(fleet, judge):
    worker = fleet.rng.choice([one for one in fleet.workers if one.running])
    fleet.trace(f"== {worker.name} breaks")
    fleet.broken.add(worker.host)
    await judge.watch_fault(wrong_kind="parked")
    if fleet.rng.random() < 0.5:
        judge.event += " with a restart"
        await fleet.restart(worker)
    fleet.broken.clear()


async def bad_release(fleet, judge):
    fleet.release += 1
    fleet.broken.add(fleet.release)
    bad = []
    for old in fleet.workers[: fleet.rng.choice([1, len(fleet.workers)])]:
        bad.append(await fleet.restart(old))
        await asyncio.sleep(min(10, fleet.spec.pace_s))
    # Beside healthy workers, a broken one may never get a tenant.
    await judge.watch_fault(wrong_kind="parked", must_report=not fleet.serving())
    fleet.release -= 1
    for worker in bad:
        await fleet.restart(worker)
        await asyncio.sleep(3)
    fleet.broken.clear()
