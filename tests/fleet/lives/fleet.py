"""The workers and tenants of a life, and what is really true of them."""

import asyncio
import itertools
import math
import random

from tests.fleet.lives.worker import Worker


class SmallFleet:
    def __init__(self, cluster, spec, *, traces):
        self.cluster, self.spec, self._began_at = cluster, spec, cluster.now()
        self.operator = cluster.operator()
        self.rng = random.Random(f"life {spec.seed}")
        self.serial = itertools.count()
        self.loads = _draw_loads(spec, self.rng)
        self.workers = []
        self.release = 1
        self.broken = set()
        """The keys, hosts and releases whose work fails."""
        self.failed = set()
        """The keys whose last work has failed."""
        self.drained_host = None
        self.started_at = {}
        """By key and epoch."""
        self._hosts = (f"h{number}" for number in itertools.count())
        self._ever_started = []
        self._traces = traces

    def now(self):
        """Return the seconds since the life began."""
        return self.cluster.now() - self._began_at

    def trace(self, text):
        if self._traces:
            print(f"{self.now():7.1f} {text}")

    def start(self, host=None):
        host = host or next(self._hosts)
        name = host if self.spec.stable_names else f"{host}-{self.rng.getrandbits(16):x}"
        self.trace(f"== start {name}")
        worker = Worker(self, name, host)
        self.workers.append(worker)
        self._ever_started.append(worker)
        return worker

    async def start_many(self, hosts):
        for host in hosts:
            self.start(host)
            await asyncio.sleep(self.rng.uniform(0, 1))

    async def stop(self, *workers):
        for worker in workers:
            self.trace(f"== stop {worker.name}")
            worker.should_exit.set()
            await asyncio.sleep(self.rng.uniform(0, 0.05))
        for worker in workers:
            await worker.task
            self.workers.remove(worker)

    def kill(self, worker):
        self.trace(f"== kill {worker.name}")
        worker.transport.is_dead = True
        worker.should_exit.set()
        self.workers.remove(worker)

    async def restart(self, worker):
        await self.stop(worker)
        await asyncio.sleep(self.rng.uniform(1, 4))
        return self.start(worker.host)

    async def close(self):
        for worker in self._ever_started:
            worker.should_exit.set()
        await asyncio.gather(*(one.task for one in self._ever_started), return_exceptions=True)

    def serving(self):
        return [one for one in self.workers if not one.is_broken and one.host != self.drained_host]

    def counts(self):
        return [len(worker.running) for worker in self.workers]

    def share(self):
        return math.ceil(len(self.loads) / len(self.workers))

    def starts_since(self, since, besides=None):
        return sum(at >= since and key != besides for (key, _), at in self.started_at.items())

    def down(self):
        """The healthy tenants that do not work."""
        working = {key for worker in self.serving() for key in worker.running} - self.failed
        return self.loads.keys() - self.broken - working

    def is_full(self):
        return self.spec.loads == "busy" and self._best_peak() > 0.8

    def is_even(self):
        groups = [worker.running for worker in self.serving()] or [set()]
        counts = [len(keys) for keys in groups]
        mean = sum(counts) / len(counts)
        by_count = max(counts) <= math.ceil(1.25 * mean) and min(counts) >= int(mean) / 2
        if self.spec.loads == "none":
            return by_count
        peak = max(sum(map(self.loads.get, keys)) for keys in groups)
        is_quiet = peak <= 0.27 and self.spec.loads != "units"  # such workers keep their load
        return peak <= 1.3 * self._best_peak() or (by_count and is_quiet)

    def _best_peak(self):
        """The hottest worker's load if the heaviest tenants are placed first."""
        totals = [0.0] * max(1, len(self.serving()))
        for load in sorted(self.loads.values(), reverse=True):
            totals[totals.index(min(totals))] += load
        return max(totals)


def _draw_loads(spec, rng):
    weights = [rng.lognormvariate(0, spec.skew) for _ in range(spec.tenants)]
    total = 0.0002 * spec.tenants if spec.loads == "idle" else spec.utilisation * spec.workers
    scale, load_max = total / sum(weights), 0.05 if spec.kind == "job" else 0.4
    return {f"t{number}": min(load_max, scale * weight) for number, weight in enumerate(weights)}
