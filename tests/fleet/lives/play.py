"""Plays one life on an event loop of its own."""

import asyncio
from unittest.mock import patch

from shard_coordinator.testing import LocalCluster
from tests.fleet.harness import RepeatableLoop
from tests.fleet.lives import events
from tests.fleet.lives.fleet import SmallFleet
from tests.fleet.lives.promises import Judge
from tests.fleet.lives.spec import DEPLOYS, FAULTS
from tests.fleet.lives.worker import NAMESPACE

FIRST_PLACEMENT_S = 20


async def begin(fleet, judge):
    await fleet.start_many([None] * fleet.spec.workers)
    await judge.settle()


async def live(fleet, judge):
    """Play the events of the fleet's spec, and return the breaches."""
    await begin(fleet, judge)
    judge.check_no_alarm(since=FIRST_PLACEMENT_S)
    judge.check_starts(since=0, needed=len(fleet.loads))
    for name in filter(None, fleet.spec.events.split(",")):
        if not judge.samples[-1].is_settled:
            break  # that is recorded already, or the fleet is full
        await asyncio.sleep(fleet.rng.uniform(0, 50))
        lacks_peer = len(fleet.workers) == 1 and name in ("scale_in", "drain")
        await _play_event(fleet, judge, "scale_out" if lacks_peer else name)
    await judge.rest()
    return judge.breaches


async def _play_event(fleet, judge, name):
    judge.event, began_at = name, fleet.now()
    fleet.trace(f"== {name}")
    needed = await getattr(events, name)(fleet, judge)
    fleet.trace(f"== {name} has ended")
    await judge.settle(after_fault=name in FAULTS)
    if name in FAULTS:
        return
    judge.check_no_alarm(began_at)
    if fleet.spec.versions or name not in DEPLOYS:  # only versions tell which workers stop next
        judge.check_starts(began_at, needed)


def play(spec, script=live, *, traces=False):
    """Return the result of `script(fleet, judge)`."""
    with (
        # Virtual time has no stalls, so the ticks that detect them would only cost time.
        patch("coordinator.runtime.ticker.TICK_S", 5.0),
        patch("coordinator.leader.loop.STALL_S", 60.0),
        asyncio.Runner(loop_factory=RepeatableLoop) as runner,
    ):
        return runner.run(_run(spec, script, traces))


async def _run(spec, script, traces):
    async with LocalCluster(seed=spec.seed, time_limit_s=86_400) as cluster:
        fleet = SmallFleet(cluster, spec, traces=traces)
        judge = Judge(fleet)
        await fleet.operator.delete_namespace(cluster.namespace)
        await fleet.operator.create_namespace(NAMESPACE)
        watchers = [asyncio.create_task(judge.watch())]
        if traces:
            watchers.append(asyncio.create_task(_trace_events(fleet)))
        try:
            return await script(fleet, judge)
        finally:
            failed = [task for task in watchers if not task.cancel()]
            await fleet.close()
            await asyncio.gather(*failed)


async def _trace_events(fleet):
    async for page in fleet.operator.watch_events(NAMESPACE):
        for one in page.events:
            fields = (one.shard, one.executor, one.target, one.cause, one.detail)
            fleet.trace(f"    {one.count} {one.kind} {' '.join(filter(None, fields))}")
