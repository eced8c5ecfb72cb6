"""The Uber and Mergify rules in place of the balancer, on the same fleet and the same events.

A rule takes over at the scenario's first event, so all methods start from the same placement.
Failover, drains and the placement of new shards remain the coordinator's. Open points are decided
in the rules' favour: they see loads without noise or delay, also where executors report none.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from bench.balance.fleet import Fleet as Placement
from bench.balance.rules import Mergify, Rule, Uber
from shard_coordinator import errors
from tests.fleet.harness import Fleet, Scenario
from tests.fleet.process import NAMESPACE, Process


@dataclass(frozen=True, slots=True)
class Peer:
    """A rule and its pace."""

    rule: Callable[[], Rule]
    interval_s: float
    smoothing_s: float
    cooldown_s: float


PEERS: Final = {
    # Up to 1 % of the shards "every few seconds". Unguarded, as in Cadence: that levels better.
    "uber": Peer(lambda: Uber(is_guarded=False), interval_s=3, smoothing_s=60, cooldown_s=60),
    # Two moves per run, and a run per load report. The marks are relative to the mean: the
    # published 75 % of a core would leave most of these fleets alone.
    "mergify": Peer(Mergify, interval_s=60, smoothing_s=3600, cooldown_s=3600),
}


def under(peer: Peer, scenario: Scenario) -> Scenario:
    """The scenario with this rule as its balancer."""

    async def play(fleet: Fleet) -> None:
        balancer = _Balancer(peer, fleet)
        fleet.spawn(balancer.observe())
        fleet.spawn(balancer.balance())
        await scenario(fleet)

    return play


class _Balancer:
    def __init__(self, peer: Peer, fleet: Fleet) -> None:
        self._peer: Final = peer
        self._fleet: Final = fleet
        self._rule = peer.rule()
        self._members: list[Process] = []
        self._loads: dict[str, float] = {}
        self._moved_at: dict[str, float] = {}

    async def observe(self) -> None:
        """Keep exponential means of the served loads, without bias towards the first sample."""
        decay = math.exp(-1.0 / self._peer.smoothing_s)
        weights: dict[str, float] = {}
        while True:
            for process in self._fleet.working:
                clip = max(1.0, process.load)
                for key in process.running:
                    served, mean = self._fleet.workload.demand[key] / clip, self._loads.get(key, 0)
                    weights[key] = weights.get(key, 0.0) * decay + 1.0
                    self._loads[key] = mean + (served - mean) / weights[key]
            await asyncio.sleep(1)

    async def balance(self) -> None:
        await self._fleet.first_event.wait()
        await self._fleet.operator.change_policy(NAMESPACE, {"balancer": {"mode": "off"}})
        await asyncio.sleep(1)
        while True:
            await self._cycle()
            await asyncio.sleep(self._peer.interval_s)

    async def _cycle(self) -> None:
        fleet, now = self._fleet, self._fleet.cluster.now()
        members = [one for one in fleet.working if not one.is_retiring]
        if members != self._members:  # a rule remembers executors by their position
            self._members, self._rule = members, self._peer.rule()
        where = {
            key: position
            for position, process in enumerate(members)
            for key in process.running
            if key in self._loads
        }
        if not where:
            return
        placement = Placement(self._loads, where, len(members))
        held = {key for key, at in self._moved_at.items() if now - at < self._peer.cooldown_s}
        for key in self._rule.cycle(placement, held):
            target = members[placement.where[key]].name
            # The target may be joining or leaving; the next cycle tries again.
            with contextlib.suppress(errors.Conflict, errors.NotFound):
                await fleet.operator.move_shard(NAMESPACE, key, target, reason="peer rule")
                self._moved_at[key] = now
