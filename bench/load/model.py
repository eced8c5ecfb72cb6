"""Models of workers, locks and a queue, for runs in virtual time."""

from collections import defaultdict, deque
from collections.abc import Iterator
from heapq import heapify, heappop, heappush, heapreplace
from math import exp
from typing import Final

from bench.load.jobs import NEVER, Jobs, Score
from bench.load.scenes import LEASE_S, Event
from bench.load.shedding import Shedder

STEP_S: Final = 0.0001
"""The event loop's own time for each job."""
ROUND_TRIP_S: Final = 0.0005


class Worker:
    """Does one job at a time. Tenants with a due job take turns, as tasks on an event loop do."""

    def __init__(self, fleet: Fleet, started_at: float = 0.0) -> None:
        self.slowdown = 1.0
        self.lost_at = NEVER
        self._fleet = fleet
        self._free_at = started_at
        self._busy_s = 0.0
        self._running = -1  # the tenant of the latest job
        self._turns: list[tuple[float, int]] = []  # a heap of when each tenant can continue
        self._used_s: dict[int, float] = defaultdict(float)

    @property
    def tenants(self) -> list[int]:
        return [tenant for _, tenant in self._turns]

    def start(self, tenant: int, at: float) -> None:
        self._fleet.record_start(tenant, at)
        heappush(self._turns, (max(at, self._fleet.due_at(tenant)), tenant))

    def stop(self, tenant: int, now: float) -> float:
        """Return how long the tenant's running job still takes."""
        self._turns = [turn for turn in self._turns if turn[1] != tenant]
        heapify(self._turns)
        return max(0.0, self._free_at - now) if tenant == self._running else 0.0

    def advance(self, now: float) -> None:
        """Do the jobs that begin before `now`."""
        fleet, turns, until = self._fleet, self._turns, min(now, self.lost_at)
        while turns and (at := max(self._free_at, turns[0][0])) < until:
            tenant = turns[0][1]
            job_s = fleet.begin_job(tenant, at) * self.slowdown + STEP_S
            self._used_s[tenant] += job_s
            self._busy_s += job_s
            self._free_at, self._running = at + job_s, tenant
            heapreplace(turns, (max(self._free_at, fleet.due_at(tenant)), tenant))

    def take_used_s(self, now: float) -> dict[int, float]:
        """Return each tenant's time since the last call."""
        self.advance(now)
        used_s, self._used_s = self._used_s, defaultdict(float)
        if (left_s := self._free_at - now) > 0.0 and self._running in used_s:
            self._used_s[self._running] = left_s
            used_s[self._running] = max(0.0, used_s[self._running] - left_s)
        return used_s

    def busy_s(self, now: float) -> float:
        """Return the time spent on jobs so far."""
        self.advance(now)
        return self._busy_s - max(0.0, self._free_at - now)

    def lag_s(self, now: float) -> float:
        """Return how late a timer's task would run: after about 2.5 turns of the loop."""
        self.advance(now)
        waiting = sum(at <= self._free_at for at, _ in self._turns) if self._free_at > now else 0
        return 2.5 * waiting * self._fleet.jobs.scene.job_s * self.slowdown

    def backlog(self, now: float) -> int:
        """Count the jobs that are due."""
        self.advance(now)
        fleet = self._fleet
        behind = (key for key in self.tenants if fleet.due_at(key) < now)
        return sum(fleet.jobs.first_from(key, now) - fleet.next_job[key] for key in behind)


class Fleet:
    """The workers of one run, and the progress of the jobs."""

    def __init__(self, jobs: Jobs) -> None:
        self.jobs: Final = jobs
        self.workers: Final = {number: Worker(self) for number in range(jobs.scene.workers)}
        self.next_job: Final = jobs.first[:-1]
        self._started: set[int] = set()
        self._moves_at: list[float] = []
        self._cold_since: dict[int, float] = {}
        self._began_at = [0.0] * len(jobs.due_at)
        self._events = deque(sorted(jobs.scene.events))

    def due_at(self, tenant: int) -> float:
        return self.jobs.due_at[self.next_job[tenant]]

    def record_start(self, tenant: int, at: float) -> None:
        scene = self.jobs.scene
        if tenant in self._started:
            self._moves_at.append(at)
        self._started.add(tenant)
        if scene.cold_factor > 1.0 and at > scene.warm_up_s:
            self._cold_since[tenant] = at

    def begin_job(self, tenant: int, at: float) -> float:
        """Record the begin of the tenant's next job, and return the job's size."""
        job = self.next_job[tenant]
        self._began_at[job] = at
        self.next_job[tenant] = self.jobs.after(tenant, job, at)
        size_s = self.jobs.sizes_s[tenant] * self.jobs.factors[job]
        if tenant in self._cold_since:
            scene, age_s = self.jobs.scene, at - self._cold_since[tenant]
            size_s *= 1.0 + (scene.cold_factor - 1.0) * exp(-age_s / scene.cold_s)
        return size_s

    def advance(self, now: float) -> Iterator[Event]:
        """Do the jobs up to `now`. Apply the due events to the workers, and yield them."""
        for worker in self.workers.values():
            worker.advance(now)
        while self._events and self.jobs.scene.warm_up_s + self._events[0].at <= now:
            event = self._events.popleft()
            if event.kind == "add":
                self.workers[event.worker] = Worker(self, now)
            elif event.worker not in self.workers:
                continue
            elif event.kind == "lose":
                self.workers[event.worker].lost_at = now
            elif event.kind == "throttle":
                self.workers[event.worker].slowdown = event.slowdown
            yield event

    def score(self) -> Score:
        return self.jobs.score(self._began_at, self._moves_at)


def play_locks(jobs: Jobs, *, sheds: bool = False) -> Score:
    """Each second, workers take free locks up to an equal count."""
    fleet, free = Fleet(jobs), list(jobs.tenants)
    shedders: dict[Worker, Shedder] = defaultdict(lambda: Shedder(jobs.scene))
    for now in range(jobs.ends_at + 1):
        stopped = [event.worker for event in fleet.advance(now) if event.kind == "stop"]
        for number, worker in list(fleet.workers.items()):
            if number in stopped or now >= worker.lost_at + LEASE_S:
                free += fleet.workers.pop(number).tenants
        workers = list(fleet.workers.values())
        shares = {one: len(jobs.tenants[rank :: len(workers)]) for rank, one in enumerate(workers)}
        if not sheds:
            for worker, share in shares.items():
                for tenant in sorted(worker.tenants)[share:]:
                    worker.stop(tenant, now)
                    free.append(tenant)
        free.sort(reverse=True)
        room = {one: share - len(one.tenants) for one, share in shares.items() if now < one.lost_at}
        while free and room:
            taker = max(room, key=room.__getitem__)
            room[taker] -= 1
            taker.start(free.pop(), now + jobs.scene.setup.start_s)
            shedders[taker].record_move(now)
        if sheds:
            _shed(fleet, {worker: shedders[worker] for worker in room}, now)
    return fleet.score()


def _shed(fleet: Fleet, shedders: dict[Worker, Shedder], now: float) -> None:
    behind_s = {}
    for worker, shedder in shedders.items():
        shedder.record(worker.tenants, worker.take_used_s(now), 1.0)
        behind_s[worker] = now - min(map(fleet.due_at, worker.tenants), default=NEVER)
    idlest = min(shedders, key=lambda worker: shedders[worker].busy_ratio)
    for worker, shedder in shedders.items():
        if worker is idlest:
            continue
        for tenant in shedder.choose(behind_s[worker], shedders[idlest].busy_ratio, now):
            idlest.start(tenant, now + worker.stop(tenant, now) + fleet.jobs.scene.setup.start_s)
            shedder.record_move(now)
            shedders[idlest].record_move(now)


def play_queue(jobs: Jobs) -> Score:
    """A free worker takes the oldest due job among the tenants that have none running."""
    fleet, now = Fleet(jobs), 0.0
    free_at = dict.fromkeys(fleet.workers, 0.0)
    waiting = sorted((fleet.due_at(tenant), tenant) for tenant in jobs.tenants)
    ready: list[tuple[float, int]] = []
    while now < jobs.ends_at:
        for event in fleet.advance(now):
            if event.kind == "add":
                free_at[event.worker] = now
            elif event.kind == "stop":
                del free_at[event.worker]
        number = min(free_at, key=free_at.__getitem__)
        now = max(now, free_at[number], 0.0 if ready else waiting[0][0])
        if now >= jobs.ends_at:
            break
        while waiting and waiting[0][0] <= now:
            _, tenant = heappop(waiting)
            heappush(ready, (fleet.due_at(tenant), tenant))
        _, tenant = heappop(ready)
        worker = fleet.workers[number]
        free_at[number] = now + fleet.begin_job(tenant, now) * worker.slowdown + ROUND_TRIP_S
        unlocked_at = free_at[number]
        if now >= worker.lost_at:
            free_at[number], unlocked_at = NEVER, now + LEASE_S
        heappush(waiting, (max(unlocked_at, fleet.due_at(tenant)), tenant))
    return fleet.score()
