"""Plays one incident twice in virtual time: with the coordinator, and with hashing."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass

from shard_coordinator.testing import LocalCluster
from shard_coordinator.testing.virtual_time import VirtualTime
from shard_coordinator.views import HoldView
from tests.fleet.harness import RepeatableLoop, Trace, quiet_kit, without_stall_detection
from tests.fleet.incidents.coordinated import CoordinatedFleet
from tests.fleet.incidents.fleet import Incident, Losses
from tests.fleet.incidents.hashed import HashedFleet
from tests.fleet.incidents.observer import Observer
from tests.fleet.incidents.setup import Setup

TIME_LIMIT_S = 86_400

Script = Callable[[CoordinatedFleet], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class Outcome:
    """All fields but `hashing` describe the run with the coordinator."""

    ours: Losses
    hashing: Losses
    healthy_parked: frozenset[str]
    poison_parked: frozenset[str]
    start_count: int
    """The starts of tenants' tasks, including restarts in place."""
    double_owner_count: int
    final_counts: list[int]
    """The running tenants in each slot at the end."""
    holds: Mapping[float, list[HoldView]]
    """Read every 30 s, by the time since the incident began."""

    @property
    def alarms(self) -> set[str]:
        """The kinds of hold that have failed `shardctl cluster check`."""
        return {one.kind for holds in self.holds.values() for one in holds if one.needs_attention}


def play(
    incident: Incident, setup: Setup, *, meanwhile: Script | None = None, trace: Trace | None = None
) -> Outcome:
    """Play the incident on both fleets. An exception in it, or in a worker, fails the run.

    `meanwhile` begins with the incident, but only on our fleet. It can elect a leader, act as an
    operator or assert something, and must return within the setup's duration.
    """
    with asyncio.Runner(loop_factory=RepeatableLoop) as runner:
        hashing = runner.run(_play_hashed(incident, setup))
    with (
        quiet_kit(),
        without_stall_detection(),
        asyncio.Runner(loop_factory=RepeatableLoop) as runner,
    ):
        return runner.run(_play_coordinated(incident, setup, meanwhile, trace, hashing))


async def _play_hashed(incident: Incident, setup: Setup) -> Losses:
    clock = VirtualTime.shared(asyncio.get_running_loop(), TIME_LIMIT_S)
    try:
        async with contextlib.aclosing(HashedFleet(setup)) as fleet:
            await fleet.warm_up()
            async with _in_background(incident(fleet)):
                await asyncio.sleep(setup.duration_s)
                return fleet.losses()
    finally:
        clock.give_back()


async def _play_coordinated(
    incident: Incident, setup: Setup, meanwhile: Script | None, trace: Trace | None, hashing: Losses
) -> Outcome:
    async with (
        LocalCluster(seed=setup.seed, time_limit_s=TIME_LIMIT_S) as cluster,
        contextlib.aclosing(CoordinatedFleet(cluster, setup, trace)) as fleet,
    ):
        await fleet.warm_up()
        observer = Observer(fleet)
        async with _in_background(incident(fleet), observer.watch_events(), observer.watch_holds()):
            if meanwhile is not None:
                await asyncio.wait_for(meanwhile(fleet), setup.duration_s)
            await asyncio.sleep(setup.duration_s - fleet.now())
            return Outcome(
                ours=fleet.losses(),
                hashing=hashing,
                healthy_parked=frozenset(observer.parked - fleet.environment.poison.keys()),
                poison_parked=frozenset(observer.parked & fleet.environment.poison.keys()),
                start_count=fleet.ledger.attempts_by_shard.total(),
                double_owner_count=fleet.ledger.double_owner_count,
                final_counts=fleet.counts(),
                holds=observer.holds,
            )


@contextlib.asynccontextmanager
async def _in_background(*work: Awaitable[object]) -> AsyncIterator[None]:
    """Run the work until the block ends, and then raise its first error."""
    tasks = [asyncio.ensure_future(one) for one in work]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome
