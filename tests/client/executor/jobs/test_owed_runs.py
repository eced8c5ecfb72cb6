"""Random histories of real workers, compared with `OwedRun`, in virtual time.

A tenant is edited again only after its last edit was read, because nobody can know a schedule that
was never read. test_own_schedules.py has such edits, and invalid values.
"""

import asyncio
import contextlib
import random
from collections import Counter

import pytest

from shard_coordinator import errors
from tests.client.executor.jobs.owed_model import OwedRun
from tests.client.executor.jobs.site import running_site

START_S = 1_800_000_000
KEYS = "abcdef"
RETRIES = {"sync": None, "report": 2, "mail": 0}
KINDS = ["jobs", "task", "generator"]


class History:
    """Two workers. An edit takes effect when the keys are read, so that its time is exact."""

    def __init__(self, site, kind, seed):
        self.site, self.cluster, self.kind = site, site.cluster, kind
        self.rng, self.operator = random.Random(seed), site.cluster.operator()
        self.models = {
            (key, job): OwedRun(self.draw_minutes(), retries)
            for key in KEYS
            for job, retries in RETRIES.items()
        }
        self.versions, self.edits = Counter(), {}
        self.unread = {key: set() for key in KEYS}  # the jobs, and "start"
        self.workers, self.shards = [], {}
        self.trace, self.faults = [], []

    def draw_minutes(self):
        return sorted(self.rng.sample(range(60), self.rng.choice([0, 2, 6, 12, 20, 40])))

    def now(self):
        """A worker's estimate of the leader's clock can be a millisecond ahead."""
        return (self.cluster._clock.wall_ms() + 1) / 1000 - START_S

    def log(self, *event):
        self.trace.append((round(self.now(), 3), *event))

    @contextlib.contextmanager
    def model(self, key, job):
        """The kit would take a failed assertion inside a job for the job's own error."""
        self.models[key, job].advance(self.now())
        try:
            yield self.models[key, job]
        except AssertionError as error:
            events = [str(event) for event in self.trace if key in event]
            self.faults.append("\n".join([f"{self.now():.0f} s, {key} {job}: {error}", *events]))

    def register(self, worker, job):
        async def cron(shard):
            self.shards[shard.key] = shard
            self.unread[shard.key].discard(job)
            minutes = self.models[shard.key, job].minutes
            await asyncio.sleep(0.01)
            return f"{','.join(map(str, minutes))} * * * *" if minutes else None

        @worker.job(cron=cron, retries=RETRIES[job], name=job)
        async def run(shard, due):
            self.log("begin", shard.key, job, due.timestamp() - START_S, worker.name)
            with self.model(shard.key, job) as model:
                model.begin(due.timestamp() - START_S)
            result = "cut"
            try:
                await asyncio.sleep(self.rng.uniform(0.1, self.rng.choice([1, 1, 1, 30, 300])))
                result = self.rng.choice(["done", "failed"])
            finally:
                self.log(result, shard.key, job)
                with self.model(shard.key, job) as model:
                    model.end(result)
                    assert result != "cut" or self.may_stop(shard.key), "an edit cut the run"
            if result == "failed":
                raise OSError("refused")

    def may_stop(self, key):
        record = self.cluster._node.state.namespaces["test"].shards[key]
        is_leaving = record.executor not in [worker.name for worker in self.workers]
        restarts = self.kind != "jobs" and self.shards[key].activity.is_wanted
        return record.state != "owned" or is_leaving or restarts

    async def add_worker(self):
        name = f"w{len(self.trace)}"
        self.log("join", name)

        async def keys():
            is_between_due_times = 1 < self.now() % 60 < 59
            for key in list(self.edits):
                if is_between_due_times and self.cluster.owners().get(key) == name:
                    self.apply_edit(key)
            return [(key, self.versions[key]) for key in KEYS]

        async def task(shard):
            self.unread[shard.key].discard("start")
            await asyncio.Event().wait()

        async def generator(shard):
            await asyncio.sleep(1)
            self.unread[shard.key].discard("start")
            yield

        options = {"keys": keys, "max_concurrent_jobs": 50, "finish_timeout_s": 130}
        worker = self.cluster.executor(name, on_start=None, on_stop=None, **options)
        if self.kind == "task":
            worker.task(task)
        elif self.kind == "generator":
            worker.shard(generator)
        for job in RETRIES:
            self.register(worker, job)
        self.workers.append(await self.site.enter(worker))

    def apply_edit(self, key):
        changes = self.edits.pop(key)
        self.log("edit", key, changes)
        self.versions[key] += 1
        self.unread[key] = {*RETRIES} if self.kind == "jobs" else {*RETRIES, "start"}
        for job in RETRIES:
            with self.model(key, job) as model:
                model.edit(changes.get(job, model.minutes))

    async def edit(self, key):
        if not self.unread[key]:
            jobs = self.rng.sample(list(RETRIES), self.rng.randint(0, 3))
            self.edits[key] = {job: self.draw_minutes() for job in jobs}

    async def request(self, key):
        job = self.rng.choice(list(RETRIES))
        await self.operator.run_job("test", job, key)
        self.models[key, job].requests += 1
        self.log("request", key, job)

    async def move(self, key):
        await self.operator.move_shard("test", key, self.rng.choice(self.workers).name, reason="x")
        self.log("move", key)

    async def elect(self, _key):
        self.log("election")
        await self.cluster.elect(self.rng.uniform(0.1, 3))

    async def deploy(self, _key):
        await self.add_worker()
        self.exits.create_task(self.workers.pop(0).leave())

    async def play(self, minutes):
        weights = {self.edit: 20, self.request: 8, self.move: 6, self.elect: 3, self.deploy: 1}
        await self.add_worker()
        await self.add_worker()
        await asyncio.sleep(10)
        async with asyncio.TaskGroup() as self.exits:
            while self.now() < 60 * minutes and not self.faults:
                await asyncio.sleep(self.rng.uniform(1, 7))
                for key, job in self.models:
                    with self.model(key, job) as model:
                        model.check(is_stopping=self.may_stop(key))
                if self.rng.random() < 0.4:
                    (action,) = self.rng.choices(list(weights), weights.values())
                    with contextlib.suppress(errors.Conflict):  # the job is off, or a move waits
                        await action(self.rng.choice(KEYS))
        assert not self.faults, self.faults[0]
        return list(self.trace)


def play(kind, seed, minutes=15):
    async def main():
        # Virtual time would begin at the machine's uptime, on which long polls' deadlines depend.
        asyncio.get_running_loop().time = lambda: 1000.0
        async with running_site(seed=seed) as site:
            return await History(site, kind, seed).play(minutes)

    return asyncio.run(main())


@pytest.mark.heavy
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 8))]
)
def test_every_owed_run_happens_and_no_other(kind, seed):
    events = {event[1] for event in play(kind, seed)}
    assert events >= {"edit", "done", "failed", "request", "move", "election"}


@pytest.mark.heavy
def test_a_seed_replays_exactly():
    first, second = (play("task", 1, minutes=4) for _ in range(2))
    assert first == second
