"""Runs the scale benchmark's phases on one three-node cluster."""

import asyncio
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from bench.api.target import request_ok
from bench.scale.executors import Executors
from bench.scale.samples import SampleLog, lag_of
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.rig.results import Row, progress

NAMESPACE: Final = "scale"
NEW: Final = {
    "lease_ttl_s": 1.0,  # a new namespace starts assigning after one lease
    "heartbeat_interval_s": 0.3,
    "initial_hold_s": 3.0,  # wait for all executors, or the first get twice their share
    # With a long horizon, a new leader would collect loads for minutes before its first pass.
    "balancer": {"mode": "off", "smoothing_horizon_s": 10.0},
}
LEASE_S: Final = 15.0
INTERVAL_S: Final = 5.0
LONG_LEASE: Final = {"lease_ttl_s": LEASE_S, "heartbeat_interval_s": INTERVAL_S}
"""Three heartbeats per lease, as by default, so large reports are sent no more often than
needed."""
STRETCH: Final = 1.01
"""The margin that a leader adds to a lease for clock drift."""
DECLARED: Final = 2_000
"""Keys per request, and therefore per command."""
POLL_S: Final = 0.1
REQUEST_TIMEOUT_S: Final = 120.0
PHASE_S: Final = 900.0
"""The timeout for any phase, with room for a busy machine."""
BEATS_S: Final = 20.0
PASSES_S: Final = 20.0
LOSSES: Final = 3
"""Repetitions of the single-executor loss. The median counts, because a loss just after a member
restart can take twice as long."""
LOST_RATIO: Final = 0.1
BEHIND: Final = 200
"""A node counts as caught up within this many entries, since writes continue."""


@dataclass(frozen=True, slots=True)
class Size:
    """The size of the measured namespace."""

    shards: int
    executors: int
    kind: str

    @property
    def label(self) -> str:
        """The suffix for row names."""
        return f"{self.kind}_{self.shards}_on_{self.executors}"


@dataclass(slots=True)
class Run:
    """One size on one cluster."""

    size: Size
    folder: Path
    processes: Processes
    entries: int
    rows: list[Row] = field(default_factory=list)
    nodes: Nodes = field(init=False)
    executors: Executors = field(init=False)
    logs: dict[str, SampleLog] = field(init=False)
    former: list[SampleLog] = field(default_factory=list)
    """From node processes that have exited."""

    def __post_init__(self) -> None:
        self.nodes = Nodes(self.folder, self.processes)
        self.executors = Executors(self.nodes, NAMESPACE, self.size.executors, INTERVAL_S)
        self.logs = {}

    def row(self, name: str, value: float, unit: str) -> None:
        """Record a result."""
        self.rows.append(Row(f"{name}_{self.size.label}", value, unit))

    async def all_phases(self) -> None:
        """Run every phase."""
        async with self._fleet():
            await self._beats()
            await self._peaks()
            await self.executors.poll()
            for number in range(LOSSES):
                await self._lose(1, f"loss_of_one_{number + 1}")
            self._median_loss()
            await self._lose(int(self.size.executors * LOST_RATIO), "loss_of_a_tenth")
            await self._restart()

    async def recover(self, *, has_peaks: bool) -> None:
        """Run only the first placement, optionally `_peaks`, and the loss of a tenth."""
        async with self._fleet():
            if has_peaks:
                await self._peaks()
            await self.executors.poll()
            await self._lose(int(self.size.executors * LOST_RATIO), "loss_of_a_tenth")

    async def _peaks(self) -> None:
        """Run the phases that need extra memory."""
        await self._plan()
        await self._table()
        await self._snapshot()
        await self._catch_up()

    @asynccontextmanager
    async def cluster(self) -> AsyncIterator[None]:
        """Start the nodes, and close all connections at the end."""
        try:
            for name in self.nodes.names:
                await self._start(name)
            await self.nodes.ready(self.nodes.names, PHASE_S)
            yield
        finally:
            await self.executors.end()
            await self.nodes.close()

    @asynccontextmanager
    async def _fleet(self) -> AsyncIterator[None]:
        """Start a cluster whose shards all have owners and loads. Record its memory at the end."""
        async with self.cluster():
            await self._fill()
            await self._place()
            await asyncio.sleep(INTERVAL_S)  # every executor reports its loads once
            yield
        for kind, value in self._memory().items():
            self.row(f"memory_{kind}", value, "MB")

    async def _start(self, name: str, generation: int = 1) -> None:
        samples = self.folder / f"{name}-{generation}.samples"
        self.logs[name] = SampleLog(samples)
        self.nodes.program = ("-m", "bench.scale.node", str(samples), str(self.entries))
        await self.nodes.start(name)

    @asynccontextmanager
    async def phase(self, name: str) -> AsyncIterator[None]:
        """Record a phase's duration and event loop lag."""
        began = time.monotonic()
        progress(f"{self.size.label}: {name}")
        yield
        until = time.monotonic()
        self.row(f"{name}_took", until - began, "s")
        await asyncio.sleep(1.0)  # wait for the last half-second record
        samples = [log.between(began, until + 1.0) for log in self.logs.values()]
        lags = [lag_of(some) for some in samples]
        for kind in ("p99", "max", "wall_p99", "wall_max"):
            self.row(f"{name}_lag_{kind}", max(getattr(lag, kind) for lag in lags), "ms")
        worst = max(lag.max for lag in lags)
        held = max(sample.memory_mb for some in samples for sample in some)
        self.row(f"{name}_memory", held, "MB")
        progress(f"   {until - began:.1f} s, longest stall {worst:.1f} ms CPU, {held:.0f} MB")

    # -- phases --------------------------------------------------------------------------

    async def _fill(self) -> None:
        size = self.size
        body: dict[str, Any] = {"kind": size.kind, "policy": {**NEW, "max_shards": 1_000_000}}
        if size.kind == "fixed":
            body["shard_count"] = size.shards
        await self._until(self._leading)
        empty_mb = self._memory()["max"]
        async with self.phase("declare"):
            await request_ok(self.nodes, "PUT", f"/v1/namespaces/{NAMESPACE}", body)
            if size.kind == "open":
                for first in range(0, size.shards, DECLARED):
                    some = range(first, min(size.shards, first + DECLARED))
                    await self._request(
                        "POST", "/shards", {"keys": [f"tenant-{n:07}" for n in some]}
                    )
            await self._until(lambda: self._leading_shards() == size.shards)
        self.row("memory_per_shard", 1e6 * (self._memory()["max"] - empty_mb) / size.shards, "B")
        await request_ok(self.nodes, "PATCH", f"/v1/namespaces/{NAMESPACE}", {"policy": LONG_LEASE})

    async def _place(self) -> None:
        async with self.phase("place"):
            began = time.monotonic()
            await self.executors.join()
            self.executors.begin()
            await self._until(lambda: self._is_settled(self.size.executors))
        placed_at = self._settled_at(began)
        self.row("place_all", placed_at - began, "s")
        await self.executors.read_assignments()

    async def _beats(self) -> None:
        async with self.phase("beats"):
            before, sent = self._cpu_s(), self._heartbeats_sent()
            await asyncio.sleep(BEATS_S)
            after, beats = self._cpu_s(), self._heartbeats_sent() - sent
        leader = await self.nodes.leader()
        used = {name: after[name] - before[name] for name in after}
        self.row("beat_leader_cpu", 1e3 * used[leader] / max(1, beats), "ms/beat")
        self.row("beats_leader_share", used.pop(leader) / BEATS_S, "of a core")
        self.row("beats_follower_share", max(used.values()) / BEATS_S, "of a core")

    async def _plan(self) -> None:
        """Run passes that only plan, so the results do not depend on move limits."""
        balancer = {"mode": "dry_run", "interval_s": INTERVAL_S}
        async with self.phase("plan"):
            await self._request("PATCH", "", {"policy": {"balancer": balancer}})
            await asyncio.sleep(PASSES_S)
            await self._request("PATCH", "", {"policy": {"balancer": {"mode": "off"}}})
        passes, seconds = await self._passes()
        if not passes:
            raise RuntimeError("no balancing pass ran during the measurement")
        self.row("passes", passes, "passes")
        self.row("pass_from_first_to_last_slice", seconds / max(1.0, passes), "s")

    async def _table(self) -> None:
        """Fetch the full routing table from the leader, as a new router does."""
        async with self.phase("whole_table"):
            await self._request("GET", "/routing", None)

    async def _snapshot(self) -> None:
        """Send small writes until every node has taken another snapshot."""
        before = {name: log.last.snapshot if log.last else 0 for name, log in self.logs.items()}
        async with self.phase("snapshot"):
            writing = asyncio.create_task(self._write())
            await self._until(lambda: self._is_snapshot_made(before))
            writing.cancel()

    def _is_snapshot_made(self, before: dict[str, int]) -> bool:
        return all(
            log.last is not None and log.last.snapshot > before[name]
            for name, log in self.logs.items()
        )

    async def _write(self) -> None:
        number = 0
        while True:
            some = [self._cordon((number + n) % self.size.executors) for n in range(8)]
            await asyncio.gather(*some, return_exceptions=True)
            number += 8

    async def _cordon(self, number: int) -> None:
        for action in ("cordon", "uncordon"):
            path = f"/executors/executor-{number:04}/{action}"
            await self._request("POST", path, {"reason": "bench"})

    async def _catch_up(self) -> None:
        """Restart a member empty, once no snapshot is in progress.

        A snapshot taken meanwhile would be sent too, and the member would hold two states while
        loading it.
        """
        await self._until(self._is_log_short)
        async with self.phase("catch_up"):
            await self._restart_follower(generation=2)

    async def _restart(self) -> None:
        """Give a member a journal, kill it and restart it from that journal."""
        await self._until(self._is_log_short)
        self.nodes.has_journal = True
        await self._restart_follower(generation=3)
        async with self.phase("restart"):
            await self._restart_follower(generation=4)

    async def _restart_follower(self, generation: int) -> None:
        """Kill the first follower, start it, and wait until it has caught up."""
        leader = await self.nodes.leader()
        name = next(one for one in self.nodes.names if one != leader)
        await self.nodes.kill(name)
        self.former.append(self.logs[name])
        await self._start(name, generation)
        await self._until(lambda: self._has_caught_up(name, leader))

    def _is_log_short(self) -> bool:
        """Return whether every node's log is too short to trigger another snapshot."""
        lasts = [log.last for log in self.logs.values()]
        return all(one is not None and one.applied - one.snapshot < self.entries for one in lasts)

    def _has_caught_up(self, name: str, leader: str) -> bool:
        fresh, there = self.logs[name].last, self.logs[leader].last
        if fresh is None or there is None:
            return False
        return fresh.shards == there.shards and fresh.applied >= there.applied - BEHIND

    async def _lose(self, count: int, name: str) -> None:
        alive = [one for one in self.executors.members if not one.is_silent]
        lost = alive[:count]
        held = [len(await self.executors.assignments_of(one)) for one in lost]
        self.row(f"{name}_shards", sum(held), "shards")
        async with self.phase(name):
            began = time.monotonic()
            for one in lost:
                one.is_silent = True
            await self._until(lambda: self._is_settled(len(alive) - count))
            notified_at = await self.executors.all_notified()
        over_at = max(one.acknowledged_at for one in lost) + LEASE_S * STRETCH
        self.row(f"{name}_reassigned_after_expiry", self._settled_at(began) - over_at, "s")
        self.row(f"{name}_notified_after_expiry", notified_at - over_at, "s")
        held_now = (
            [len(await self.executors.assignments_of(one)) for one in alive[count:]]
            if count > 1
            else []
        )
        if held_now and sum(held_now) != self.size.shards:
            raise RuntimeError(f"after {name}, the executors own {sum(held_now)} shards")

    def _median_loss(self) -> None:
        name = "reassigned_after_expiry"
        took = [
            row.value
            for row in self.rows
            if row.name.startswith("loss_of_one_") and name in row.name
        ]
        self.row(f"loss_of_one_{name}", statistics.median(took), "s")

    # -- observing -----------------------------------------------------------------------

    async def _request(self, method: str, path: str, body: object) -> None:
        leader = self.nodes.api[await self.nodes.leader(PHASE_S)]
        url = f"{leader}/v1/namespaces/{NAMESPACE}{path}"
        status, content = await self.nodes.request(
            method, url, body=body, timeout_s=REQUEST_TIMEOUT_S
        )
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {content[:300]!r}")

    async def _until(self, condition: Any) -> None:
        async with asyncio.timeout(PHASE_S):
            while not condition():  # noqa: ASYNC110 - no event to wait on
                await asyncio.sleep(POLL_S)

    def _leading(self) -> SampleLog | None:
        """Return the current leader's records."""
        leading = [
            (log.last.at, name)
            for name, log in self.logs.items()
            if log.last is not None and log.last.is_leading and name in self.nodes.running
        ]
        return self.logs[max(leading)[1]] if leading else None

    def _leading_shards(self) -> int:
        log = self._leading()
        return 0 if log is None or log.last is None else log.last.shards

    def _is_settled(self, executors: int) -> bool:
        """Return whether this many executors own all shards."""
        log = self._leading()
        if log is None:
            return False
        changes = log.changes(0.0)
        return bool(changes) and (changes[-1].executors, changes[-1].unassigned) == (executors, 0)

    def _settled_at(self, since: float) -> float:
        """Return the time of the last of these changes."""
        log = self._leading()
        return max((one.at for one in log.changes(since)), default=since) if log else since

    def _cpu_s(self) -> dict[str, float]:
        return {name: log.last.cpu_s for name, log in self.logs.items() if log.last}

    def _heartbeats_sent(self) -> int:
        return sum(one.sequence for one in self.executors.members)

    def _memory(self) -> dict[str, float]:
        """Record the peak memory of any node and the leader's final memory."""
        logs = [*self.former, *self.logs.values()]
        held = [sample.memory_mb for log in logs for sample in log.read()]
        leader = self._leading()
        last = 0.0 if leader is None or leader.last is None else leader.last.memory_mb
        return {"max": max(held), "leader": last}

    async def _passes(self) -> tuple[float, float]:
        """Return the count and total duration of this leader's passes."""
        leader = self.nodes.api[await self.nodes.leader()]
        _, text = await self.nodes.request("GET", f"{leader}/metrics", timeout_s=REQUEST_TIMEOUT_S)
        result = {"count": 0.0, "sum": 0.0}
        for line in text.decode().splitlines():
            for kind in result:
                if line.startswith(f"shard_coordinator_plan_seconds_{kind}{{"):
                    result[kind] = float(line.rsplit(" ", 1)[1])
        return result["count"], result["sum"]
