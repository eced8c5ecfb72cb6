"""The demo scenario: its phases, timeouts and measurements.

`monitor` runs the components and `summary` checks the outcome.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final

from coordinator.demo.display_state import Balance
from coordinator.demo.explanations import moves_of
from coordinator.demo.fleet import StepError
from coordinator.demo.lookups import Crash, Outage
from coordinator.demo.monitor import ADDED, EXECUTORS, LEASE_S, NAMESPACE, Monitor
from shard_coordinator import TimedOut
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.views import ShardView

SECONDS_DEFAULT: Final = 60.0
SECONDS_MIN: Final = 40.0
STEPS_S: Final = 36.0
"""About how long balancing, the scale-out, the drain and the crashes take together."""
HASH_MIN_S: Final = 5.0
"""Loads are measured under hash placement for the rest of the time, and at least this long."""
STEP_TIMEOUT_S: Final = 30.0
STABLE_S: Final = 2.0
"""A rebalance is over when the fleet has been balanced, without a move, for this long."""
WATCH_S: Final = 2.0
"""How long routers keep running after a fault, to catch delayed effects."""


@dataclass(slots=True)
class Measurements:
    """The measurements of one run."""

    before: Balance | None = None
    after: Balance | None = None
    balancing_from: float = 0.0
    scaled: Balance | None = None
    scale_out_from: float = 0.0
    scale_out_s: float | None = None
    drain_from: float = 0.0
    drains_started: int = 0
    drains_completed: int = 0
    drain_s: float | None = None
    settle_s: float | None = None
    failover_s: float | None = None
    rejoin_s: float | None = None
    crashes: list[Crash] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    inspected_at: float | None = None
    inspected: dict[str, ShardView] = field(default_factory=dict)
    """What `shardctl shard inspect` shows of each shard that had moved by `asked_at`."""


class Scenario:
    """One run of the scenario. `measured` is available even if it ends early."""

    def __init__(self, monitor: Monitor, seconds: float) -> None:
        self.monitor = monitor
        self.measured = Measurements()
        self._began_at = lease_now_s()
        self._seconds = seconds

    async def run(self) -> None:
        """Run every phase."""
        await self._open()
        await self._measure_hashing()
        await self._balance()
        await self._scale_out()
        await self._drain_host()
        await self._kill_leader()
        await self._kill_executor()
        await self._inspect_moves()

    def _phase(self, name: str, event: str = "") -> None:
        self.monitor.display.phase = name
        self.monitor.display.add_event(event or name)

    # -- the phases -----------------------------------------------------------------------

    async def _open(self) -> None:
        fleet = self.monitor.fleet
        self._phase("starting three nodes and eight executors")
        await self.monitor.open()
        self.monitor.display.add_event(f"nodes at {' '.join(fleet.nodes.urls)}")
        await fleet.operator.pause_balance(NAMESPACE, reason="demo: measure hash placement")
        await fleet.start_executors(STEP_TIMEOUT_S)
        await fleet.place(STEP_TIMEOUT_S)
        await fleet.start_routers()
        self.monitor.display.add_event(
            f"{len(fleet.keys)} shards placed by hashing; routers look up every owner"
        )

    async def _measure_hashing(self) -> None:
        self._phase("hash placement, balancer paused")
        spare_s = self._began_at + self._seconds - STEPS_S - lease_now_s()
        await asyncio.sleep(max(HASH_MIN_S, spare_s))
        self.measured.before = await self.monitor.balance()

    async def _balance(self) -> None:
        monitor, measured = self.monitor, self.measured
        self._phase("balancing", f"balancer resumed; spread is {self._spread(measured.before)}")
        measured.balancing_from = lease_now_s()
        await monitor.fleet.operator.resume_balance(NAMESPACE, reason="demo: start balancing")
        measured.after, balanced_at = await self._wait_until_balanced()
        measured.settle_s = balanced_at - measured.balancing_from

    async def _scale_out(self) -> None:
        fleet, measured = self.monitor.fleet, self.measured
        self._phase("scaling out", f"start {' and '.join(ADDED)}")
        measured.scale_out_from = lease_now_s()
        for name in ADDED:
            fleet.executors[name] = EXECUTORS[name]
            await fleet.start_executor(name)
        if not await fleet.until_joined(STEP_TIMEOUT_S):
            raise StepError(f"the new executors did not join within {STEP_TIMEOUT_S:g} s")
        measured.scaled, balanced_at = await self._wait_until_balanced()
        measured.scale_out_s = balanced_at - measured.scale_out_from

    async def _wait_until_balanced(self) -> tuple[Balance, float]:
        """Wait for the rebalance, or the timeout. Return the balance and when the moves ended."""
        fleet = self.monitor.fleet
        deadline, moves_before = lease_now_s() + STEP_TIMEOUT_S, fleet.moves
        stable_from, moves = lease_now_s(), fleet.moves
        while True:
            await asyncio.sleep(0.25)
            now = await self.monitor.balance()
            is_balanced = now.is_balanced and len(now.executors) == len(fleet.executors)
            if not is_balanced or now.in_flight or fleet.moves != moves:
                stable_from, moves = lease_now_s(), fleet.moves
            if lease_now_s() >= min(stable_from + STABLE_S, deadline):
                self.monitor.display.add_event(
                    f"{moves - moves_before} moves; spread is {self._spread(now)}"
                )
                return now, stable_from

    async def _drain_host(self) -> None:
        monitor, measured = self.monitor, self.measured
        host = EXECUTORS["executor-2"]
        drained = [name for name, where in EXECUTORS.items() if where == host]
        shards = sum(monitor.fleet.owned_by(name) for name in drained)
        self._phase("draining a host", f"drain {host}: {', '.join(drained)} with {shards} shards")
        measured.drain_from = lease_now_s()
        measured.drains_started += 1
        await monitor.fleet.operator.drain_host(NAMESPACE, host, reason="demo: maintenance")
        target = f"host/{host}"
        drains = await monitor.fleet.operator.drains(NAMESPACE)
        identity = next((drain.id for drain in drains if drain.target == target), None)
        if identity is None:
            raise StepError(f"no drain of {target} among {[drain.target for drain in drains]}")
        try:
            view = await monitor.fleet.operator.wait_drained(
                NAMESPACE,
                identity,
                timeout_s=STEP_TIMEOUT_S,
                on_progress=lambda seen: self._draining(target, seen.state, seen.shards_left),
            )
        except TimedOut as error:
            monitor.display.add_event(f"the drain did not complete: {error}")
            return
        measured.drains_completed += 1
        measured.drain_s = lease_now_s() - measured.drain_from
        monitor.display.add_event(f"{host} is drained: {view.shards_moved} shards handed over")

    def _draining(self, target: str, state: str, left: int) -> None:
        self.monitor.display.drain = f"{target} {state}" + (f", {left} shards left" if left else "")

    async def _kill_leader(self) -> None:
        monitor, measured = self.monitor, self.measured
        leader = await monitor.fleet.nodes.wait_for_leader()
        self._phase("killing the leader", f"kill -9 {leader}, the leader")
        since = lease_now_s()
        await monitor.fleet.nodes.kill(leader)
        try:
            await monitor.fleet.nodes.create_namespace_with_retries("demo-failover", STEP_TIMEOUT_S)
            measured.failover_s = lease_now_s() - since
        finally:
            measured.outages.append(Outage(since, lease_now_s()))
        monitor.display.add_event(f"writes work again after {measured.failover_s:.2f} s")
        await asyncio.sleep(WATCH_S)
        await monitor.fleet.nodes.start(leader)
        measured.rejoin_s = await monitor.fleet.nodes.wait_until_ready([leader], STEP_TIMEOUT_S)
        monitor.display.add_event(f"{leader} restarted without data and has caught up")

    async def _kill_executor(self) -> None:
        monitor, measured = self.monitor, self.measured
        victims = [name for name, host in EXECUTORS.items() if host != EXECUTORS["executor-2"]]
        victim = max(victims, key=monitor.fleet.owned_by)
        shards = monitor.fleet.owned_by(victim)
        self._phase("killing an executor", f"kill -9 {victim} with {shards} shards")
        crash = Crash(victim, lease_now_s(), LEASE_S)
        measured.crashes.append(crash)
        await monitor.fleet.processes.kill(victim)
        if not await monitor.fleet.until(
            lambda: monitor.fleet.owned_by(victim) == 0, STEP_TIMEOUT_S
        ):
            raise StepError(
                f"{monitor.fleet.owned_by(victim)} shards are still assigned to killed {victim}"
            )
        monitor.display.add_event(
            f"its shards are owned again after {lease_now_s() - crash.at:.1f} s"
        )
        await asyncio.sleep(WATCH_S)

    async def _inspect_moves(self) -> None:
        """Inspect each moved shard, as `shardctl shard inspect` does."""
        monitor, measured = self.monitor, self.measured
        measured.inspected_at = lease_now_s()
        moved = moves_of(monitor.fleet.tenures(), self._began_at, measured.inspected_at)
        keys = sorted({move.key for move in moved})
        self._phase("inspecting moves", f"inspect each of the {len(keys)} shards that have moved")
        for key in keys:
            measured.inspected[key] = await monitor.fleet.operator.shard(NAMESPACE, key)

    @staticmethod
    def _spread(balance: Balance | None) -> str:
        if balance is None:
            return "unknown"
        return f"{balance.spread:.3f} (best possible {balance.best_possible:.3f})"
