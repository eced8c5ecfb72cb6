"""Plays a scene with the real kit and leader in virtual time.

The jobs and the kit's measurements of them are models, so this tests only the leader's decisions.
"""

import asyncio
import contextlib
import itertools
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any, Final

from msgspec.structs import replace

from bench.load.jobs import Jobs, Score
from bench.load.model import STEP_S, Fleet, Worker
from shard_coordinator import Executor, LoadRecorder, Shard
from shard_coordinator.testing import LocalCluster
from shard_coordinator.wire.protocol import ProcessSignals
from tests.fleet.harness import RepeatableLoop

NAMESPACE: Final = "jobs"


class ModelRecorder(LoadRecorder):
    """Reports what the kit would measure on a modelled worker."""

    def __init__(self, worker: Worker, jobs: Jobs, now: Callable[[], float]) -> None:
        super().__init__()
        self._worker, self._jobs, self._now = worker, jobs, now
        self._earlier = self._latest = (now() - 1.0, 0.0)  # a time, and the busy time until then

    def measure[T](self, _shard: object, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        return work

    def take(self, _namespace: str) -> dict[str, float]:
        used = self._worker.take_used_s(self._now())
        if self._jobs.scene.is_cost_hidden:
            used = {key: STEP_S * used[key] / self._jobs.sizes_s[key] for key in used}
        return {str(tenant): used_s for tenant, used_s in used.items()}

    def complete(self, signals: ProcessSignals) -> ProcessSignals:
        """Replace the figures of the benchmark's own process."""
        now, scene = self._now(), self._jobs.scene
        if scene.reports_backlog:
            signals = replace(signals, backlog=self._worker.backlog(now))
        if scene.is_cost_hidden:
            return replace(signals, busy_ratio=0.0)
        busy_s = self._worker.busy_s(now)
        if now - self._latest[0] >= 1.0:  # the kit's shortest window
            self._earlier, self._latest = self._latest, (now, busy_s)
        read_at, was_busy_s = self._earlier
        ratio = min(max(0.0, (busy_s - was_busy_s) / (now - read_at)), 1.0)
        return replace(signals, busy_ratio=ratio, event_loop_lag_s=self._worker.lag_s(now))


class Run:
    def __init__(self, jobs: Jobs, cluster: LocalCluster) -> None:
        self._jobs, self._cluster, self._fleet = jobs, cluster, Fleet(jobs)
        self._began_at: float | None = None
        self._exits: dict[int, asyncio.Event] = defaultdict(asyncio.Event)

    def now(self) -> float:
        return 0.0 if self._began_at is None else self._cluster.now() - self._began_at

    async def play(self) -> Score:
        cluster, operator = self._cluster, self._cluster.operator()
        await operator.delete_namespace(cluster.namespace)
        count = len(self._jobs.tenants)
        await operator.create_namespace(NAMESPACE, kind="fixed", shard_count=count)
        tasks = [asyncio.create_task(self._run_worker(number)) for number in self._fleet.workers]
        await cluster.until(lambda: self._began_at is not None)
        for second in range(self._jobs.ends_at + 1):
            await asyncio.sleep(second - self.now())
            for event in self._fleet.advance(second):
                if event.kind == "add":
                    tasks.append(asyncio.create_task(self._run_worker(event.worker)))
                elif event.kind == "stop":
                    self._exits[event.worker].set()
                elif event.kind == "lose":
                    cluster.cut(f"w{event.worker}")
                elif event.kind == "elect":
                    await cluster.elect()
                elif event.kind == "balance":
                    await operator.balance_now(NAMESPACE)
        score = self._fleet.score()
        for should_exit in self._exits.values():
            should_exit.set()
        await asyncio.gather(*tasks)
        return score

    async def _run_worker(self, number: int) -> None:
        scene, worker, ids = self._jobs.scene, self._fleet.workers[number], itertools.count()
        recorder = ModelRecorder(worker, self._jobs, self.now)
        executor = Executor(
            self._cluster.endpoints,
            namespace=NAMESPACE,
            name=f"w{number}",
            host=f"h{number}",
            version=str(1 + number // scene.workers) if scene.has_versions else "",
            recorder=recorder,
            rng=random.Random(number + 100 * scene.setup.seed),
            mint=lambda: f"{number}-{next(ids)}",
        )
        monitor: Any = executor._components.heartbeats.monitor
        read = monitor.read
        monitor.read = lambda *args, **kwargs: recorder.complete(read(*args, **kwargs))

        @executor.task
        async def run_tenant(shard: Shard) -> None:
            if self._began_at is None:
                self._began_at = self._cluster.now()
            with contextlib.nullcontext() if scene.is_start_hidden else shard.in_use():
                await asyncio.sleep(scene.setup.start_s)
            worker.advance(self.now())
            worker.start(int(shard.key), self.now())
            try:
                await asyncio.Event().wait()
            finally:
                worker.advance(self.now())
                if left_s := worker.stop(int(shard.key), self.now()):
                    await asyncio.sleep(left_s)

        async with executor:
            await self._exits[number].wait()


def play_ours(jobs: Jobs) -> Score:
    async def play() -> Score:
        async with LocalCluster(seed=jobs.scene.setup.seed, time_limit_s=86_400) as cluster:
            return await Run(jobs, cluster).play()

    with asyncio.Runner(loop_factory=RepeatableLoop) as runner:
        return runner.run(play())
