"""Runs jobs inside `shard.in_use()` on executors that let moves wait for work, and checks them.

No job may run once its shard's stop callback has begun, or beside a new owner. The kit may
interrupt a job only if:

- a required move, a park, a deletion or a key's new version has waited for `finish_timeout_s`;
- the executor is leaving, or has lost the shard or its lease.

Balancing is therefore never a reason. The checker learns of releases from the responses that the
executor receives, so it does not depend on the kit's own records.
"""

import asyncio
import contextlib
import json
import random
from collections import defaultdict
from dataclasses import dataclass, field
from math import inf
from typing import Final

from shard_coordinator import LeaseLost, Misdirected, Shard
from shard_coordinator.network.transport import Response
from tests.sim.system.counters import CLOCK_MARGIN
from tests.sim.system.loop import Process
from tests.sim.system.ownership import OwnershipChecker

STEP_S: Final = 0.25
DURATIONS_S: Final = (0.25, 0.5, 1.5, 3.0, 6.0)
PAUSE_MAX_S: Final = 6.0
"""The longest time between the starts of two jobs on a shard. Jobs can overlap."""
NOTICE_S: Final = 0.6
"""How long a process that was paused may take to notice that it has lost its lease."""


@dataclass(eq=False, slots=True)
class _Job:
    process: Process
    shard: Shard
    began_s: float
    resumed_s: float = -inf
    """When it last continued after a pause of its process."""

    def __str__(self) -> str:
        return f"a job of {self.shard.key} on {self.process.name}"


@dataclass(slots=True)
class _Knowledge:
    """What one process has been told."""

    is_leaving: bool = False
    lease_lost_s: float = -inf
    required_s: dict[str, float] = field(default_factory=dict)
    """By key, when it first saw a release that is not for balancing."""
    taken: set[str] = field(default_factory=set)
    """The keys that it no longer owns, or whose lease is not renewed."""
    rows: set[tuple[str, int]] = field(default_factory=set)
    """The keys and versions in its latest list."""
    updated_s: dict[str, float] = field(default_factory=dict)
    """By key, when its list first had a new row for it after the shard's start."""


class JobChecker:
    """Starts jobs on running shards, and judges how they end."""

    def __init__(self, checker: OwnershipChecker, finish_timeout_s: float | None) -> None:
        self.finish_timeout_s = finish_timeout_s
        self.is_submitting = True
        self.durations_s = DURATIONS_S
        self.pause_max_s = PAUSE_MAX_S
        self.finished = 0
        self.awaited = 0
        """The finished jobs that a move was waiting for."""
        self.interrupted = 0
        self._checker = checker
        self._world = checker.world
        self._running: dict[_Job, None] = {}
        self._newest: dict[str, Shard] = {}
        """By key, the run that started last."""
        self._known: dict[Process, _Knowledge] = defaultdict(_Knowledge)

    def record_leave(self, process: Process) -> None:
        self._known[process].is_leaving = True

    def record_lease_loss(self, process: Process) -> None:
        self._known[process].lease_lost_s = self._world.now

    def record_response(self, process: Process, request: str, response: Response) -> None:
        """Note the releases and the losses of shards that a response announces."""
        if self.finish_timeout_s is None or response.status != 200:
            return
        known = self._known[process]
        if request.endswith("heartbeat"):
            known.taken.update(json.loads(response.body)["not_renewed"])
        elif request.endswith("assignments"):
            body = json.loads(response.body)
            listed = {entry["key"] for entry in body["assignments"] if entry["state"] != "prepare"}
            known.taken.update(body.get("removed", self._newest.keys() - listed))
            for entry in body["assignments"]:
                if entry["state"] == "release" and entry.get("cause") != "balance":
                    known.required_s.setdefault(entry["key"], self._world.now)

    def record_list(self, process: Process, rows: list[tuple[str, int]]) -> None:
        """Note the keys that may have started with another version, and so may be restarted."""
        known = self._known[process]
        for key, _ in set(rows) - known.rows:
            known.updated_s.setdefault(key, self._world.now)
        known.rows = set(rows)

    def record_start(self, process: Process, shard: Shard) -> None:
        self._newest[shard.key] = shard
        self._known[process].taken.discard(shard.key)
        self._known[process].updated_s.pop(shard.key, None)

    def record_stop(self, process: Process, shard: Shard) -> None:
        """Check that the stop callback can save the results of every job."""
        self._known[process].required_s.pop(shard.key, None)
        for job in self._running:
            if job.shard is shard:
                self._checker.fail(f"{job} still runs when the shard's stop begins")

    async def submit(self, process: Process, shard: Shard, rng: random.Random) -> None:
        """Start jobs at random times, as requests would, until the shard stops."""
        while True:
            await asyncio.sleep(rng.uniform(0.0, self.pause_max_s))
            if not self.is_submitting or not shard.may_act():
                return
            process.start_task(self._run(process, shard, rng.choice(self.durations_s)), "job")

    async def _run(self, process: Process, shard: Shard, duration_s: float) -> None:
        job = _Job(process, shard, self._world.now)
        try:
            with contextlib.suppress(Misdirected), shard.in_use():
                self._running[job] = None
                for _ in range(round(duration_s / STEP_S)):
                    await self._step(job)
                self.finished += 1
                self.awaited += shard.is_wanted_elsewhere
        except LeaseLost:
            self.interrupted += 1
            self._checker.log(f"{job} is interrupted")
            if not self._may_be_interrupted(job):
                self._checker.fail(f"{job} was interrupted without a reason")
        finally:
            self._running.pop(job, None)

    async def _step(self, job: _Job) -> None:
        before_s = self._world.now
        await asyncio.sleep(STEP_S)
        now = self._world.now
        if now - before_s > STEP_S / CLOCK_MARGIN:
            job.resumed_s = now
        if self._newest[job.shard.key] is not job.shard and now - job.resumed_s > NOTICE_S:
            self._checker.fail(f"{job} runs beside a new owner")

    def _may_be_interrupted(self, job: _Job) -> bool:
        known, key = self._known[job.process], job.shard.key
        wanted_s = min(known.required_s.get(key, inf), known.updated_s.get(key, inf))
        waited_s = self._world.now - wanted_s
        return (
            known.is_leaving
            or known.lease_lost_s >= job.began_s
            or key in known.taken
            or waited_s >= CLOCK_MARGIN * (self.finish_timeout_s or 0.0)
        )
