"""A shard does not end while it has saved work left, and still ends once it has none."""

import asyncio
import contextlib
from collections import Counter

import pytest

from shard_coordinator import Executor, Misdirected
from shard_coordinator.testing import LocalCluster
from tests.client.executor.session.outbox_service import IDLE_S, outbox_service

pytestmark = pytest.mark.heavy


async def release_arrives(service):
    service.are_polls_held = False


async def release_is_overdue(service):
    await service.cluster.until(lambda: not service.namespace.in_flight)
    service.are_polls_held = False


async def election(service):
    service.are_polls_held = False
    await service.cluster.elect(2)


async def owner_is_cut_off(service):
    service.cluster.cut("a")
    service.are_polls_held = False
    await service.cluster.advance(30)
    service.cluster.heal("a")


async def owner_crashes(service):
    await service.crash()
    service.are_polls_held = False


async def owner_exits(service):
    await service.deploy()
    service.are_polls_held = False


@pytest.mark.parametrize(
    "fault",
    [release_arrives, release_is_overdue, election, owner_is_cut_off, owner_crashes, owner_exits],
)
async def test_a_shard_that_was_used_after_its_idle_report_runs_again(fault):
    async with outbox_service(wakes=False) as service:
        await service.post("k")
        await service.lose_next_report(is_committed=True)
        await service.accept("k", "a", count=80)
        await fault(service)
        await service.expect_all_sent()


@pytest.mark.parametrize("fault", [release_arrives, release_is_overdue, election])
async def test_a_shard_that_was_not_used_after_a_lost_response_ends_once(fault):
    async with outbox_service(wakes=False) as service:
        await service.post("k")
        await service.lose_next_report(is_committed=True)
        await fault(service)
        await service.expect_all_sent()
        assert len(service.starts) == 1


async def test_a_caller_that_is_refused_meanwhile_brings_no_shard_back():
    async with outbox_service(wakes=False) as service:
        await service.post("k")
        await service.cluster.advance(1)
        service.are_polls_held = True
        await service.cluster.until(lambda: not service.shard("k"))
        service.are_polls_held = False
        await service.expect_all_sent()
        assert len(service.starts) == 1


async def uses_blocks(shard, _state):
    with contextlib.suppress(Misdirected), shard.in_use():
        await asyncio.sleep(1)
    shard.touch()


async def raises(_shard, _state):
    raise OSError("cannot close")


@pytest.mark.parametrize("clean_up", [uses_blocks, raises])
async def test_without_wakes_the_stop_itself_brings_no_shard_back(clean_up):
    async with outbox_service(wakes=False) as service:
        service.clean_up = clean_up
        await service.post("k")
        await service.expect_all_sent()
        assert len(service.starts) == 1


async def test_a_stop_that_outlasts_the_release_timeout_brings_no_shard_back():
    starts = []

    async def start(shard):
        starts.append(shard.key)

    async def stop(_shard):
        await asyncio.sleep(100)

    async with LocalCluster() as cluster, cluster.router() as router:
        worker = cluster.executor("a", on_start=start, on_stop=stop, idle_timeout_s=IDLE_S)
        async with worker:
            await router.lookup("k")
            await cluster.advance(130)
            assert (starts, cluster.owners()) == (["k"], {})


@pytest.mark.parametrize("action", ["finish", "delete"])
async def test_a_shard_that_is_finished_or_deleted_after_its_idle_report_stays_gone(action):
    async with outbox_service(wakes=False) as service:
        await service.post("k")
        await service.lose_next_report(is_committed=True)
        await service.accept("k", "a", count=80)
        if action == "finish":
            service.shard("k").finish()
        else:
            await service.cluster.operator().retire_shard("test", "k")
        service.are_polls_held = False
        await service.until_all_have_ended()
        assert len(service.starts) == 1


# Starts that fail.


async def nothing(_service):
    pass


async def deploy_and_election(service):
    await service.deploy()
    await service.cluster.advance(10)
    await service.cluster.elect()


@pytest.mark.parametrize("fault", [nothing, election])
async def test_a_shard_that_has_started_outlasts_its_failing_starts(fault):
    async with outbox_service(wakes=False) as service:
        await service.post("k", count=80)
        service.is_database_down = True
        await service.deploy()
        await service.cluster.advance(IDLE_S)
        await fault(service)
        await service.cluster.advance(6 * IDLE_S)
        service.is_database_down = False
        await service.expect_all_sent()


@pytest.mark.parametrize("fault", [nothing, election, owner_crashes, deploy_and_election])
async def test_a_key_that_has_never_started_goes(fault):
    async with outbox_service(wakes=False, idle_timeout_s=40) as service:
        service.is_database_down = True
        async with service.cluster.router() as router:
            await router.lookup("typo")
        await service.cluster.advance(10)
        assert "typo" in service.namespace.shards
        await fault(service)
        await service.until_all_have_ended()


@pytest.mark.parametrize("has_successor", [True, False])
@pytest.mark.parametrize("is_first_assignment", [True, False])
async def test_a_key_goes_although_its_owner_left_between_two_attempts(
    is_first_assignment, has_successor
):
    async with outbox_service(wakes=False, idle_timeout_s=40) as service:
        cluster, reconciler = service.cluster, service.workers["a"][0]._components.runner.reconciler
        service.is_database_down = True
        async with cluster.router() as router:
            await router.lookup("typo")
        if not is_first_assignment:
            await cluster.until(lambda: service.namespace.never_started.epochs)
            await cluster.until(lambda: not reconciler.is_assigned("typo"))
        await cluster.until(lambda: reconciler.is_assigned("typo"))
        if has_successor:
            await service.add("b", idle_timeout_s=40)
        await service.workers.pop("a")[0].leave()
        await cluster.elect()
        await service.add("c", idle_timeout_s=40)
        await service.until_all_have_ended()


@pytest.mark.parametrize("end", ["leave", "evict"])
async def test_a_key_that_has_started_between_two_heartbeats_stays(end):
    async with outbox_service(wakes=False, idle_timeout_s=40) as service:
        service.is_database_down = True
        async with service.cluster.router() as router:
            await router.lookup("k")
        await service.cluster.until(lambda: service.namespace.never_started.epochs)
        await service.add("b", idle_timeout_s=40)
        service.is_database_down = False
        await service.cluster.until(lambda: service.shard("k"), within_s=10)
        owner = service.cluster.owners()["k"]
        await service.accept("k", owner, in_s=5)
        service.is_database_down = True
        worker, _ = service.workers.pop(owner)
        if end == "leave":
            await worker.leave()
        else:  # this leaves neither a clean stop nor the strike of a crash, which also keep a key
            await service.cluster.operator().evict_executor("test", owner, reason="it is dead")
            await service.cluster.kill(owner)
        await service.cluster.advance(90)
        assert "k" in service.namespace.shards


# `finish()` during a move.


async def finishes_in_its_block(shard, done):
    with shard.in_use():
        await asyncio.sleep(3)
        done[shard.key] += 1
        shard.finish()


async def finishes_after_its_block(shard, done):
    with shard.in_use():
        await asyncio.sleep(3)
        done[shard.key] += 1
    shard.finish()


async def leaves_when_asked(shard, done):
    with shard.in_use():
        while done[shard.key] < 10 and not shard.is_wanted_elsewhere:
            await asyncio.sleep(1)
            done[shard.key] += 1
    shard.finish()


def worker_with(cluster, name, work, done, *, has_task):
    worker = Executor(cluster.endpoints, namespace="test", name=name)

    async def task(shard):
        await work(shard, done)

    async def generator(shard):
        child = asyncio.create_task(task(shard))
        yield
        await child

    _ = worker.task(task) if has_task else worker.shard(generator)
    return worker


@pytest.mark.parametrize("has_task", [True, False], ids=["task", "generator"])
@pytest.mark.parametrize("stop", ["drain", "exit"])
@pytest.mark.parametrize(
    ("work", "steps"),
    [(finishes_in_its_block, 1), (finishes_after_its_block, 1), (leaves_when_asked, 10)],
)
async def test_a_move_reports_a_finish_unless_the_code_knew_of_the_stop(
    work, steps, stop, has_task
):
    done = Counter()
    async with LocalCluster() as cluster:
        first, second = (worker_with(cluster, name, work, done, has_task=has_task) for name in "ab")
        async with first:
            await cluster.declare("k")
            async with second:
                await cluster.advance(1)
                if stop == "drain":
                    await cluster.operator().drain_executor("test", "a", reason="test")
                else:
                    await first.leave()
                await cluster.advance(20)
                assert (done["k"], cluster.owners()) == (steps, {})
