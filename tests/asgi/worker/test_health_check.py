"""`ShardMiddleware(health=...)` on real workers, with shorter times than in the product."""

import asyncio
import contextlib
import threading

import pytest

from coordinator.core.failures.trackers import evidence
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.executor import deadlines
from shard_coordinator.executor.session import health_check
from tests.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def short_times(monkeypatch):
    monkeypatch.setattr(health_check, "INTERVAL_S", 0.05)
    monkeypatch.setattr(health_check, "TIMEOUT_S", 60.0)
    monkeypatch.setattr(evidence, "GRACE_S", 1.0)
    monkeypatch.setattr(deadlines, "HEALTH_GRACE_S", 1.0)


class Check:
    def __init__(self, *, passes=True):
        self.passes, self.calls = passes, 0

    async def __call__(self):
        self.calls += 1
        return self.passes


async def is_ready(workers, name):
    return (await workers.get("/readyz", via=name)).status == 200


async def test_a_worker_is_ready_only_once_its_check_has_passed(workers):
    await workers.start("a", health=(check := Check(passes=False)))
    await until(lambda: workers["a"].is_connected)
    assert not await is_ready(workers, "a")
    check.passes = True
    await until(lambda: is_ready(workers, "a"))


async def test_a_slow_first_call_is_not_taken_for_a_broken_link(workers):
    may_pass = asyncio.Event()
    await workers.start("a", health=Check(), owning_key="1")
    starting = asyncio.create_task(workers.start("b", health=may_pass.wait))
    await until(lambda: "b" in workers._workers and workers["b"].executor)
    await until(lambda: workers["b"].executor.is_cut_off)
    blames_links = workers["b"].is_blamed_for_links
    may_pass.set()
    await starting
    assert not blames_links
    await until(lambda: is_ready(workers, "b"))


async def test_the_check_is_not_called_during_the_exit(workers):
    check, calls = Check(), []

    async def state(_shard):
        yield
        calls.append(check.calls)
        await asyncio.sleep(0.5)

    await workers.start("a", health=check, state=state, owning_key="1")
    await workers.stop("a")
    assert calls == [check.calls]


@pytest.mark.parametrize("handler", ["cancellable", "hung_clean_up", "thread"])
async def test_a_key_with_a_hung_request_is_saved_and_moves(workers, handler):
    check, app, is_repaired = Check(), workers.build_app("a"), threading.Event()

    async def query():
        workers.events.append("query")
        await until(is_repaired.is_set, within_s=600)

    async def hung_clean_up():
        try:
            await query()
        finally:
            while not is_repaired.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await query()

    def thread():
        workers.events.append("query")
        is_repaired.wait()

    handlers = {"cancellable": query, "hung_clean_up": hung_clean_up, "thread": thread}
    app.post("/k/1/hang")(handlers[handler])
    app.add_middleware(
        ShardMiddleware,
        **workers.join_options("a"),
        key="/k/{key}",
        state=workers.record_start_and_stop,
        ready_path="/readyz",
        leave_timeout_s=2.0,
        health=check,
    )
    await workers.serve("a", app)
    assert await workers.who_serves("/k/1", via="a") == "a"
    await workers.start("b", health=Check())
    request = asyncio.ensure_future(workers.http.post(workers.url("/k/1/hang", via="a")))
    try:
        await workers.wait_for_event("query")
        check.passes = False
        # An overdue release would begin only after 30 s.
        await until(lambda: workers.events.count("shard started") == 2, within_s=28)
        shard_events = [event for event in workers.events if event != "query"]
        assert shard_events == ["shard started", "shard stopped", "shard started"]
        await until(lambda: not workers["a"].is_ready)
        assert not workers["a"].is_blamed_for_links  # its links work
    finally:
        is_repaired.set()
        (await request).close()
    assert await workers.who_serves("/k/1", via="a") == "b"
