"""The verdict on tenants with several jobs, of which one fails: real kits, in virtual time.

In every test, the other jobs miss no due time, and no run is cut. test_rollout.py has the releases.
"""

import asyncio
import contextlib
import random
from collections import Counter, defaultdict
from itertools import pairwise

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster

pytestmark = pytest.mark.long

POLL_S = 20
NIGHTLY = {"cron": "1 8 * * *"}  # a minute after the virtual clock starts


class Fleet:
    """Each tenant has the job `sync`, which may fail, a poll, and a nightly export."""

    def __init__(self, cluster, stack, tenants, schedule):
        self.cluster, self.stack, self.schedule = cluster, stack, schedule
        self.keys = [f"t{number:03}" for number in range(tenants)]
        self.fails = lambda _worker, _key: False
        self.fails_after_s = 0
        self.long_exports = set()
        self.workers, self.polls = {}, defaultdict(list)
        self.moves, self.exports, self.holds = Counter(), Counter(), set()

    async def add(self, name):
        executor = self.workers[name] = Executor(
            self.cluster.endpoints,
            namespace="t",
            name=name,
            host=name,
            keys=self.keys,
            rng=random.Random(name),
        )

        @executor.job(**self.schedule)
        async def sync(shard):
            if self.fails(name, shard.key):
                await asyncio.sleep(self.fails_after_s)
                raise ConnectionError("the vendor refused")

        @executor.job(every=POLL_S)
        async def poll(shard, due):
            self.polls[shard.key].append(due.timestamp())

        @executor.job(**NIGHTLY)
        async def export(shard):
            self.exports[shard.key] += 1
            await asyncio.sleep(400 if shard.key in self.long_exports else 0)

        @executor.shard
        async def count(shard):
            self.moves[shard.key] += 1
            yield

        await self.stack.enter_async_context(executor)

    def on(self, worker):
        return {key for key, owner in self.cluster.owners("t").items() if owner == worker}

    async def watch(self, seconds):
        """Let time pass, and return the messages of the holds that need attention then."""
        for _ in range(seconds // 10):
            await asyncio.sleep(10)
            holds = await self.cluster.operator().holds()
            messages = {hold.kind: hold.message for hold in holds if hold.severity != "info"}
            self.holds |= messages.keys()
        return messages


@contextlib.asynccontextmanager
async def running(tenants=12, workers="abc", **schedule):
    async with LocalCluster(time_limit_s=20_000) as cluster, contextlib.AsyncExitStack() as stack:
        await cluster.operator().delete_namespace(cluster.namespace)
        await cluster.operator().create_namespace("t")
        fleet = Fleet(cluster, stack, tenants, schedule or {"every": 10})
        for name in workers:
            await fleet.add(name)
        await asyncio.sleep(50)
        fleet.moves.clear()
        yield fleet
        assert fleet.exports == dict.fromkeys(fleet.keys, 1)
        end = max(map(max, fleet.polls.values()))
        for key in fleet.keys:
            assert max(b - a for a, b in pairwise([*fleet.polls[key], end])) < POLL_S + 5, key


async def test_a_job_that_fails_for_one_tenant_is_shown_and_moves_nothing():
    async with running() as fleet:
        fleet.fails, fleet.long_exports = lambda _, key: key == "t001", {"t001"}
        await fleet.watch(60)
        await fleet.cluster.elect()
        assert await fleet.watch(60) == {
            "jobs_failing": "Job sync fails for 1 of 12 shard(s), such as t001:"
            " ConnectionError: the vendor refused."
        }
        assert (await fleet.cluster.operator().shard("t", "t001")).health == "failing"
        assert all(worker.health().is_ready for worker in fleet.workers.values())
        assert not fleet.moves


async def test_no_lease_is_lost_when_a_leader_refuses_the_report_on_jobs():
    async with running() as fleet:
        deliver, refused = fleet.cluster.wire.request, []

        async def refuse_jobs(method, url, headers, body, *rest):
            body = body and body.replace(b'"jobs"', b'"unknown"')
            response = await deliver(method, url, headers, body, *rest)
            if response.status == 422:
                refused.append(body)
            return response

        # Capacities return to 1 without the report, so the leader may balance. That loses no lease.
        await fleet.cluster.operator().pause_balance("t", reason="test")
        fleet.cluster.wire.request = refuse_jobs
        await fleet.watch(30)
        assert len(refused) > len(fleet.workers)
        assert all(worker.health().is_ready for worker in fleet.workers.values())
        assert not fleet.moves


BROKEN_HOSTS = {
    "ordinary": ({}, 0, 40),
    "every 30 s": ({"every": 30}, 0, 60),
    "many tenants": ({"tenants": 120}, 0, 40),
    "one tenant each": ({"tenants": 3}, 0, 40),
    "one tenant and standbys": ({"tenants": 1}, 0, 40),
    "nightly": (NIGHTLY, 0, 50),
    "nightly with three retries": (NIGHTLY | {"retries": 3}, 0, 50),
    "no retries": ({"every": 10, "retries": 0}, 0, 50),
    "timeouts": ({}, 30, 180),
    "timeouts in all slots": ({"tenants": 90}, 30, 180),
}


@pytest.mark.parametrize(
    ("options", "fails_after_s", "within_s"), BROKEN_HOSTS.values(), ids=BROKEN_HOSTS
)
async def test_a_worker_on_which_a_job_fails_is_left(options, fails_after_s, within_s):
    async with running(**options) as fleet:
        broken = fleet.cluster.owners("t")["t000"]
        fleet.fails, fleet.fails_after_s = lambda worker, _: worker == broken, fails_after_s
        before = fleet.on(broken)
        await fleet.cluster.until(lambda: before <= fleet.moves.keys(), within_s=within_s)
        await fleet.watch(60)
        assert len(fleet.on(broken)) <= 1


async def test_a_long_run_ends_on_a_broken_worker_which_returns_after_its_repair():
    async with running() as fleet:
        fleet.long_exports = {min(fleet.on("a"))}
        fleet.fails = lambda worker, _: worker == "a"
        assert "backed_off" in await fleet.watch(40)
        assert fleet.on("a") == fleet.long_exports
        assert not fleet.workers["a"].health().is_ready
        await fleet.watch(400)
        assert not fleet.on("a") & fleet.long_exports
        fleet.fails = lambda *_: False
        await fleet.cluster.until(lambda: len(fleet.on("a")) >= 2, within_s=700)


@pytest.mark.parametrize("after_s", [10, 18, 40])
async def test_a_new_leader_also_empties_a_broken_worker(after_s):
    async with running() as fleet:
        fleet.fails = lambda worker, _: worker == "a"
        await asyncio.sleep(after_s)
        await fleet.cluster.elect()
        await fleet.watch(150)
        assert len(fleet.on("a")) <= 1


@pytest.mark.parametrize("tenants", [3, 6])
async def test_a_worker_whose_tenants_all_have_revoked_tokens_is_not_blamed(tenants):
    async with running(tenants) as fleet:
        revoked = fleet.on("a")
        fleet.fails = lambda _, key: key in revoked
        await fleet.watch(300)
        assert "backed_off" not in fleet.holds
        assert max(fleet.moves.values()) <= 2  # one test, and one move that evens the counts
        assert all(worker.health().is_ready for worker in fleet.workers.values())


@pytest.mark.parametrize(("tenants", "every"), [(3, 120), (6, 60), (30, 10), (12, 300)])
async def test_an_outage_that_begins_and_ends_pages_and_moves_nothing(tenants, every):
    async with running(tenants, every=every) as fleet:
        fleet.fails = lambda *_: True
        assert "Job sync fails" in (await fleet.watch(every + 60))["failing"]
        fleet.fails = lambda *_: False
        assert not await fleet.watch(every + 10)
        assert "backed_off" not in fleet.holds
        assert not fleet.moves


async def test_a_vendor_that_refuses_most_calls_at_random_gets_no_worker_blamed():
    async with running(30) as fleet:
        rng = random.Random(0)
        fleet.fails = lambda *_: rng.random() < 0.7
        await fleet.watch(400)
        assert "backed_off" not in fleet.holds


async def test_an_added_worker_is_filled_while_a_job_fails_everywhere():
    async with running(**NIGHTLY) as fleet:
        fleet.fails = lambda *_: True
        await fleet.watch(30)
        await fleet.add("d")
        await fleet.watch(120)
        assert len(fleet.on("d")) == 3
        assert fleet.workers["d"].health().is_ready
        assert "backed_off" not in fleet.holds
        assert fleet.moves.total() == 3
