"""`Shard.last_stop_was_clean` is true only after a stop that its owner has confirmed.

`LocalCluster` is a real node on virtual time, with the namespace "test". Shard "k" begins on the
executor "a". `Starts` records what each start of it has seen.
"""

import asyncio
import contextlib
import threading

import pytest

from shard_coordinator import Executor, LeaseLost
from shard_coordinator.executor.shards.events import (
    Acknowledge,
    CallbackEnded,
    Closed,
    GivenUp,
    Leaving,
    Lost,
    Outcome,
    RestartRequested,
)
from shard_coordinator.testing import LocalCluster, LoneShard
from tests.client.executor.shards.reconciler_driver import assigned, driver_running, renewed

pytestmark = pytest.mark.usefixtures("virtual_time")


class Starts:
    def __init__(self, cluster):
        self.cluster, self.seen = cluster, []

    def executor(self, name, kind="generator", *, code=None, **options):
        """`code` is the stop code of a generator, or the body of a task."""
        executor = Executor(self.cluster.endpoints, namespace="test", name=name, **options)

        async def generator(shard):
            self.seen.append((name, shard.last_stop_was_clean))
            yield
            if code is not None:
                await code(shard)

        async def task(shard):
            self.seen.append((name, shard.last_stop_was_clean))
            await (asyncio.Event().wait() if code is None else code(shard))

        if kind == "generator":
            executor.shard(generator)
        else:
            executor.task(task)
        return executor

    async def first(self):
        await self.cluster.declare("k")
        assert await self.next_on("a") is False

    async def next_on(self, name):
        """Wait for the next start on this executor, and return its `last_stop_was_clean`."""
        await self.cluster.until(lambda: name in dict(self.seen), within_s=600)
        is_clean = next(clean for executor, clean in self.seen if executor == name)
        self.seen.clear()
        return is_clean

    async def after_drain(self, source="a", target="b"):
        async with self.executor(target):
            await self.cluster.operator().drain_executor("test", source, reason="test")
            return await self.next_on(target)


@pytest.fixture
async def starts():
    async with LocalCluster() as cluster:
        yield Starts(cluster)


@pytest.mark.parametrize("kind", ["generator", "task"])
async def test_a_handoff_is_clean(starts, kind):
    async with starts.executor("a", kind):
        await starts.first()
        assert await starts.after_drain()


@pytest.mark.parametrize("back_within_s", [None, 30])
@pytest.mark.parametrize("kind", ["generator", "task"])
async def test_a_restart_of_the_only_executor_is_clean(starts, kind, back_within_s):
    async with starts.executor("a", kind, back_within_s=back_within_s):
        await starts.first()
    async with starts.executor("a", kind):
        assert await starts.next_on("a")


@pytest.mark.heavy
async def test_an_exit_confirms_more_stops_than_fit_in_a_request(starts):
    keys = [str(number) for number in range(450)]
    async with starts.executor("a") as a:
        await starts.cluster.declare(*keys)
        await starts.cluster.until(lambda: len(a.running()) == len(keys))
    starts.seen.clear()
    async with starts.executor("b") as b:
        await starts.cluster.until(lambda: len(b.running()) == len(keys))
        assert set(starts.seen) == {("b", True)}


async def test_a_park_and_an_election_keep_a_stop_clean(starts):
    async with starts.executor("a") as a:
        await starts.first()
        await starts.cluster.operator().drain_shard("test", "k", reason="test")
        await starts.cluster.until(lambda: not a.running())
        await starts.cluster.advance(1)
        await starts.cluster.elect()
        await starts.cluster.operator().undrain_shard("test", "k")
        assert await starts.next_on("a")


async def fail(_shard):
    raise OSError("disk full")


async def report_failure(shard):
    shard.report_failure("a change was lost")


async def outlast_the_release(_shard):
    await asyncio.sleep(35)


async def fail_in_the_clean_up(_shard):
    try:
        await asyncio.Event().wait()
    finally:
        raise OSError("disk full")


async def outlast_the_finish_timeout(shard):
    with contextlib.suppress(LeaseLost), shard.in_use():
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("generator", fail),
        ("generator", report_failure),
        ("generator", outlast_the_release),
        ("task", fail_in_the_clean_up),
        ("task", outlast_the_finish_timeout),
    ],
)
async def test_a_failed_overdue_or_interrupting_stop_is_not_clean(starts, kind, code):
    async with starts.executor("a", kind, code=code, finish_timeout_s=2):
        await starts.first()
        assert not await starts.after_drain()


async def test_a_stop_after_a_reported_failure_is_not_clean(starts):
    async with starts.executor("a") as a:
        await starts.first()
        await report_failure(a.owned("k"))
        await starts.cluster.advance(1)
        assert not await starts.after_drain()


async def test_a_stop_between_two_runs_of_a_failing_task_is_not_clean(starts):
    async with starts.executor("a", "task", code=fail):
        await starts.first()
    async with starts.executor("b"):
        assert not await starts.next_on("b")


@pytest.mark.long
async def test_a_stop_that_leaves_a_thread_running_is_not_clean():
    may_return = threading.Event()

    async def call_in_thread(_shard):
        await asyncio.to_thread(may_return.wait, 60)

    # The stop gives up on the thread before its release is overdue.
    async with LocalCluster(policy={"handoff": {"release_timeout_s": 500}}) as cluster:
        starts = Starts(cluster)
        async with starts.executor("a", "task", code=call_in_thread):
            await starts.first()
            try:
                assert not await starts.after_drain()
            finally:
                may_return.set()


async def test_a_stop_after_a_lost_lease_is_not_clean(starts):
    async with starts.executor("a"):
        await starts.first()
        async with starts.executor("b"):
            await starts.cluster.expire("a")
            assert not await starts.next_on("b")


async def test_a_stop_that_is_acknowledged_after_a_lost_lease_is_not_clean(starts):
    """The leader has not seen the lease expire, so it takes the release."""
    cluster, may_end = starts.cluster, asyncio.Event()
    async with starts.executor("a", code=lambda _shard: may_end.wait()) as a:
        await starts.first()
        async with starts.executor("b"):
            await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.until(lambda: a.owned("k") is None)
            await cluster.elect(seconds=12)
            await cluster.advance(3)
            assert cluster.owners() == {"k": "a"}
            may_end.set()
            assert not await starts.next_on("b")


async def test_an_owner_that_never_starts_the_shard_passes_no_clean_stop_on(starts):
    cluster = starts.cluster
    b = cluster.executor("b", on_start=fail, on_stop=fail)
    async with starts.executor("a"):
        await starts.first()
        async with b:
            await cluster.operator().drain_executor("test", "a", reason="test")
            await cluster.until(lambda: cluster.owners() == {"k": "b"})
            assert not await starts.after_drain("b", "c")


@pytest.mark.parametrize(("recovery_s", "is_clean"), [(1, True), (600, False)])
async def test_a_recovery_in_the_state_is_complete_or_is_left_to_the_next_owner(
    starts, recovery_s, is_clean
):
    async def state(shard):
        starts.seen.append(("a", shard.last_stop_was_clean))
        await asyncio.sleep(recovery_s)
        yield

    async def task(_shard):
        await asyncio.Event().wait()

    a = Executor(starts.cluster.endpoints, namespace="test", name="a", state=state)
    a.task(task)
    async with a:
        await starts.first()
        await starts.cluster.advance(2)
        assert await starts.after_drain() is is_clean


async def test_a_killed_owner_leaves_no_clean_stop(starts):
    async with starts.executor("a"):
        await starts.first()
    async with starts.executor("b"):
        assert await starts.next_on("b")
        async with starts.executor("c"):
            await starts.cluster.kill("b")
            assert not await starts.next_on("c")


async def test_only_the_first_attempt_of_a_start_follows_the_clean_stop(starts):
    seen = []

    async def fail_once(shard):
        seen.append(shard.last_stop_was_clean)
        if len(seen) == 1:
            raise OSError("half of the start has happened")

    async with starts.executor("a"):
        await starts.first()
    async with starts.cluster.executor("b", on_start=fail_once, on_stop=report_failure) as b:
        await starts.cluster.until(b.running)
        assert seen == [True, False]


async def test_a_task_that_runs_again_does_not_follow_the_clean_stop(starts):
    async with starts.executor("a"):
        await starts.first()
    async with starts.executor("b", "task", code=fail):
        await starts.cluster.until(lambda: len(starts.seen) >= 2)
        assert starts.seen[:2] == [("b", True), ("b", False)]


async def test_a_start_under_a_regained_lease_does_not_follow_the_clean_stop(starts):
    async with starts.executor("a"):
        await starts.first()
    async with starts.executor("b") as b:
        assert await starts.next_on("b")
        epochs = b.running()
        await starts.cluster.elect(seconds=12)
        assert not await starts.next_on("b")
        await starts.cluster.until(lambda: b.running() == epochs)


async def test_a_key_that_has_ended_is_not_clean_when_it_is_created_again(starts):
    async with starts.executor("a") as a, starts.cluster.router() as router:
        await starts.first()
        a.owned("k").finish()
        await starts.cluster.until(lambda: not starts.cluster.owners())
        await router.lookup("k")
        assert not await starts.next_on("a")


CLEAN = Outcome.STOPPED_CLEANLY
RELEASE = assigned(revision=5, k=(7, "release"))
STOPS = {
    "release": ([RELEASE], True),
    "exit": ([Leaving(stops_all=True)], True),
    "restart": ([RestartRequested("k")], False),
    "release of a later epoch": ([assigned(revision=5, k=(8, "release"))], False),
    "release after a regained lease": ([Lost(), renewed(revision=4), RELEASE], False),
    "overdue release": ([RELEASE, renewed(revision=6, overdue=["k"])], False),
    "release of a failing task": ([GivenUp("k", 7, "it fails"), RELEASE], False),
    "exit of a closed incarnation": ([Closed(), Leaving(stops_all=True)], False),
}


@pytest.mark.parametrize("name", STOPS)
def test_only_a_stop_whose_epoch_cannot_start_again_is_confirmed(name):
    events, is_confirmed = STOPS[name]
    actions = driver_running("k", epoch=7).feed(*events, CallbackEnded("k", is_clean=True))
    confirmations = [one for one in actions if getattr(one, "outcome", None) is CLEAN]
    assert confirmations == [Acknowledge(CLEAN, "k", 7)] * is_confirmed


def test_a_repeated_release_confirms_nothing():
    driver = driver_running("k", epoch=7)
    driver.feed(RELEASE, CallbackEnded("k", is_clean=True))
    assert driver.feed(RELEASE) == [Acknowledge(Outcome.RELEASED, "k", 7)]


def test_a_lone_shard_can_follow_a_clean_stop():
    assert not LoneShard("k").last_stop_was_clean
    assert LoneShard("k", last_stop_was_clean=True).last_stop_was_clean
