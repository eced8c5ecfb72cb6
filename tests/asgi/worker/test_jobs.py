"""The middleware's `jobs` run at a listed key's owner, with its state.

`workers` runs web workers under uvicorn in this process, with a real node.
"""

import asyncio
import contextlib
import threading
import warnings

import pytest
from starlette.applications import Starlette

from shard_coordinator import Stored, errors
from shard_coordinator.asgi import Jobs, Reject, ShardMiddleware, rejection
from shard_coordinator.executor.key_lists import follower
from shard_coordinator.testing import private_node
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until

with warnings.catch_warnings(action="ignore"):  # Starlette prefers a successor of httpx
    from starlette.testclient import TestClient

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def frequent_reads(monkeypatch):
    monkeypatch.setattr(follower, "READ_EVERY_S", 0.2)


def jobs_with(function, **schedule):
    jobs = Jobs()
    jobs.job(**schedule or {"every": 3600})(function)
    return jobs


async def run_now(workers, job, key):
    for _ in range(100):
        with contextlib.suppress(errors.NotFound):  # until a heartbeat has named the job
            run = await workers.operator.run_job(NAMESPACE, job, key)
            return await workers.operator.wait_job_run(NAMESPACE, run)
        await asyncio.sleep(0.2)
    raise AssertionError(f"the leader does not know the job {job}")


async def open_key(shard):
    yield f"state of {shard.key}"


async def test_a_job_gets_the_state_of_listed_keys_only(workers: WebWorkers):
    runs, keys = [], ["x"]

    def compact(_shard, due, state):
        runs.append((state, due.tzname()))

    await workers.start("a", state=open_key, always=lambda: keys, jobs=jobs_with(compact))
    await workers.get_json("/k/guest", via="a")
    await until(lambda: runs)
    run = await run_now(workers, "compact", "guest")
    assert (run.state, runs) == ("failed", [("state of x", "UTC")])
    assert "not in `always`" in run.error

    keys.append("guest")
    await until(lambda: len(runs) == 2)
    assert runs[1][0] == "state of guest"


async def test_a_run_succeeds_only_once_its_change_is_saved(workers: WebWorkers):
    saved, is_saving, may_save = {}, asyncio.Event(), asyncio.Event()

    async def save(_shard, key, value):
        is_saving.set()
        await may_save.wait()
        saved[key] = list(value)

    def add(_shard, state):
        state.append(1)

    stored = Stored(lambda _shard, _key: [], save)
    await workers.start("a", state=stored, always=["x"], jobs=jobs_with(add, cron="@yearly"))
    await until(lambda: workers["a"].executor.owned("x"))
    run = asyncio.create_task(run_now(workers, "add", "x"))
    await is_saving.wait()
    uses = workers["a"].executor.owned("x").activity.work()
    may_save.set()
    assert "job add" in [use.what for use in uses]
    assert ((await run).state, saved) == ("succeeded", {"x": [1]})


class LongJob:
    """A plain job that runs until `may_end`, and a generator that records how it is closed."""

    def __init__(self, *, kind="plain"):
        self.events, self.may_end = [], threading.Event()

        async def in_pool(shard, state):
            await asyncio.to_thread(self.compact, shard, state)

        def without_state(shard):
            self.compact(shard, None)

        functions = {"plain": self.compact, "to_thread": in_pool, "stateless": without_state}
        jobs = jobs_with(functions[kind])
        self.options = {"state": self.database, "always": ["x"], "jobs": jobs}

    def compact(self, _shard, state):  # noqa: ARG002 - jobs take it by this name
        self.events.append("begin")
        self.may_end.wait(60)
        self.events.append("end")

    async def database(self, _shard):
        try:
            yield
            self.events.append("save")
        finally:
            self.events.append("close")


@pytest.mark.parametrize("kind", ["plain", "to_thread"])
async def test_a_stop_that_is_out_of_time_saves_after_the_jobs_thread(workers, kind, caplog):
    job = LongJob(kind=kind)
    await workers.start("a", finish_timeout_s=0.1, **job.options)
    await until(lambda: job.events)
    await workers.operator.drain_shard(NAMESPACE, "x", reason="test")
    await until(lambda: "stop_waits_for_job" in caplog.text or "close" in job.events)
    job.may_end.set()
    await until(lambda: len(job.events) == 4)
    assert job.events == ["begin", "end", "save", "close"]


async def test_the_thread_of_one_keys_job_delays_no_other_keys_save(workers):
    job = LongJob(kind="stateless")
    options = job.options | {"always": ["x", "y"], "max_concurrent_callbacks": 1}
    await workers.start("a", finish_timeout_s=0.1, **options)
    try:
        await until(lambda: job.events.count("begin") == 2)
        for key in "xy":
            await workers.operator.drain_shard(NAMESPACE, key, reason="test")
        await until(lambda: job.events.count("save") == 2, within_s=20)  # a stop hangs after 30 s
    finally:
        job.may_end.set()


async def test_a_job_that_does_not_take_the_state_delays_no_save(workers):
    job = LongJob(kind="stateless")
    await workers.start("a", finish_timeout_s=0.1, **job.options)
    await until(lambda: job.events)
    await workers.operator.drain_shard(NAMESPACE, "x", reason="test")
    await until(lambda: "close" in job.events)
    job.may_end.set()
    assert job.events[:3] == ["begin", "save", "close"]


async def test_a_default_exit_gives_a_jobs_thread_no_overtime(workers):
    job = LongJob()
    await workers.start("a", **job.options)
    await until(lambda: job.events)
    shard, stops = workers["a"].executor.owned("x"), workers["a"].executor._components.runner.stops
    exiting = asyncio.create_task(workers.stop("a"))
    await until(lambda: shard.activity.thread_wait.is_for_job, within_s=40)
    is_working = stops.is_working(shard.activity.clock())
    job.may_end.set()
    await exiting
    assert not is_working
    assert job.events == ["begin", "end", "save", "close"]


async def test_an_exit_closes_nothing_under_a_jobs_thread_and_never_saves_late(workers):
    job = LongJob()
    await workers.start("a", leave_timeout_s=8, **job.options)
    await until(lambda: job.events)
    await workers.stop("a")
    job.may_end.set()
    await until(lambda: {"end", "close"} <= set(job.events))
    assert job.events == ["begin", "end", "close"]


async def test_no_key_ends_before_the_first_list_was_read(workers: WebWorkers):
    may_read = asyncio.Event()

    async def list_keys():
        await may_read.wait()
        return ["x"]

    await workers.start("a", always=list_keys, idle_timeout_s=0.1)
    for key in ("x", "guest"):
        await workers.get_json(f"/k/{key}", via="a")
    shard = workers["a"].executor.owned("x")
    await until(lambda: shard.activity.idle_s > 1.5 or "shard stopped" in workers.events)
    assert "shard stopped" not in workers.events

    may_read.set()
    await workers.wait_for_event("shard stopped")
    assert workers["a"].executor.owned("x") is shard


async def test_a_listed_key_that_is_rejected_is_tried_again_without_ending(workers, monkeypatch):
    monkeypatch.setattr(rejection, "_KEPT_RETRY_S", 0.1)
    epochs = []

    async def database(shard):
        epochs.append(shard.epoch)
        if len(epochs) < 3:
            raise Reject(503)
        yield

    await workers.start("a", state=database, always=["x"])
    await until(lambda: len(epochs) == 3)
    assert len(set(epochs)) == 1


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (lambda _shard: None, {}, "the keys of `always`"),
        (lambda _shard: None, {"always": ["x"], "jobs": [print]}, "must be a `shard_coord"),
        (lambda _shard, stored: stored, {"always": ["x"]}, "`state` is not a `Stored`"),
    ],
)
def test_jobs_that_cannot_run_fail_the_start_up(function, options, message):
    app, jobs = Starlette(), jobs_with(function, every=60, name="compact")
    app.add_middleware(ShardMiddleware, namespace="t", key="/{key}", **{"jobs": jobs} | options)
    with private_node(), pytest.raises((TypeError, ValueError), match=message), TestClient(app):
        pass


def test_a_function_must_name_what_it_takes():
    with pytest.raises(TypeError, match="any of state, stored, due by those names"):
        jobs_with(lambda _shard, database: database, every=60, name="compact")
