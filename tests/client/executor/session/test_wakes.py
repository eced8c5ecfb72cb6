"""A key that has ended as idle starts at or after the time that `wake_in` gives."""

import asyncio
import contextlib
import math
import random
import threading
from datetime import timedelta
from decimal import Decimal
from itertools import pairwise

import pytest

from coordinator.api.handlers import heartbeat_response
from shard_coordinator import Executor, Misdirected, NotFound, Stored, blocking
from shard_coordinator.ownership.shard import end_as_idle, finish_as_missing
from shard_coordinator.testing import LocalCluster, private_node
from tests.client.executor.session.outbox_service import IDLE_S, outbox_service

pytestmark = pytest.mark.heavy

DUE_S = 60


async def fall_asleep(service, *keys):
    await service.post(*keys or "k", in_s=DUE_S)
    await service.until_all_have_ended()


async def test_a_key_sleeps_without_an_owner_and_starts_cleanly_at_its_time():
    async with outbox_service(wakes=True) as service:
        await fall_asleep(service)
        assert (service.cluster.owners(), service.namespace.wakes.asleep_count) == ({}, 1)
        with pytest.raises(NotFound, match="asleep until"):
            await service.cluster.operator().shard("test", "k")
        await service.expect_all_sent()
        assert service.starts == [("k", False), ("k", True)]
        assert 0 <= max(service.late_s.values()) < 0.5


async def crash_while_running(service):
    await service.post("k", in_s=DUE_S)
    await service.crash()


async def crash_during_the_stop(service):
    service.clean_up = lambda *_: asyncio.sleep(2)
    await service.post("k", in_s=DUE_S)
    await service.cluster.until(lambda: service.namespace.in_flight)
    await service.crash()


async def crash_after_the_wake(service):
    await fall_asleep(service)
    await service.cluster.until(lambda: service.namespace.shards)
    await service.crash()


async def elections(service):
    await service.post("k", in_s=DUE_S)
    for _ in range(12):
        await service.cluster.advance(4)
        await service.cluster.elect()


async def outage_at_the_time(service):
    await fall_asleep(service)
    service.cluster.down()
    await service.cluster.advance(DUE_S)
    service.cluster.up()


async def no_executor_at_the_time(service):
    await fall_asleep(service)
    await service.workers.pop("a")[0].leave()
    await service.cluster.advance(DUE_S)
    assert not service.namespace.shards
    await service.add("b")


async def lost_report(service):
    await service.post("k", in_s=DUE_S)
    await service.lose_next_report(is_committed=False)
    service.are_polls_held = False


async def lost_response_and_new_work(service):
    await service.post("k")
    await service.lose_next_report(is_committed=True)
    await service.accept("k", "a", in_s=DUE_S)
    service.are_polls_held = False


async def failing_start_at_the_time(service):
    await fall_asleep(service)
    service.is_database_down = True
    await service.cluster.advance(DUE_S + 6 * IDLE_S)
    service.is_database_down = False


async def eviction(service):
    await service.deploy(max_shards=1, idle_timeout_s=100, min_idle_s=1)
    await service.post("k", "l", "m", in_s=DUE_S)
    assert service.namespace.wakes.asleep_count == 2


async def full_namespace(service):
    await fall_asleep(service, "k", "l", "m")
    await service.cluster.operator().change_policy("test", {"max_shards": 1})


async def release_without_wakes_in_between(service):
    await fall_asleep(service)
    await service.deploy(wakes=False)
    await service.post("k")
    await service.until_all_have_ended()
    await service.deploy()


async def rollback_over_the_time(service):
    await service.post("k", in_s=4 * DUE_S)
    await fall_asleep(service)
    await service.deploy(wakes=False)
    await service.cluster.advance(DUE_S + 2 * IDLE_S)
    await service.deploy()


async def rollback_before_the_first_sleep(service):
    await service.post("k", in_s=DUE_S)
    await service.deploy(wakes=False)
    await service.until_all_have_ended()
    await service.deploy()


async def rollback_that_ends_its_shards_itself(service):
    """A store does so for a shard that has no key in memory."""
    await service.post("k", in_s=4 * DUE_S)
    await fall_asleep(service)
    await service.deploy(wakes=False)
    await service.cluster.until(lambda: service.late_s, within_s=2 * DUE_S)
    end_as_idle(service.shard("k"))
    await service.until_all_have_ended()
    await service.deploy()


async def missing_state_after_a_crash(service):
    await crash_while_running(service)
    await service.cluster.until(lambda: service.shard("k"))
    finish_as_missing(service.shard("k"))


async def missing_state_at_the_time(service):
    await service.post("k", in_s=4 * DUE_S)
    await fall_asleep(service)
    await service.cluster.until(lambda: service.late_s, within_s=2 * DUE_S)
    finish_as_missing(service.shard("k"))


async def leader_with_a_fast_clock(service):
    """Its clock steps between the last heartbeat and the end."""

    async def step(*_):
        service.clean_up = None
        service.cluster._clock.skipped_ms += 86_400_000

    service.clean_up = step
    await service.post("k", in_s=DUE_S)
    await service.cluster.advance(3 * IDLE_S)
    assert len(service.starts) == 2  # it then stays, and does not wake again and again
    service.cluster._clock.skipped_ms -= 86_400_000


async def park(service):
    await fall_asleep(service)
    await service.cluster.operator().drain_shard("test", "k", reason="test")
    await service.cluster.advance(2 * DUE_S)
    assert service.unsent
    await service.cluster.operator().undrain_shard("test", "k")


async def clean_up_adds_work(service):
    async def add_message(_shard, state):
        service.clean_up = None
        service.accepted.add("last")
        state.append([service.cluster.now() + DUE_S, "last"])

    service.clean_up = add_message
    await service.post("k")


async def failed_last_save(service):
    """The state in memory has no work left, but the stored one has."""

    async def forget_and_fail(_shard, state):
        service.clean_up, service.is_database_down = None, True
        state.clear()

    service.clean_up = forget_and_fail
    await service.post("k", in_s=5 * DUE_S)
    await service.cluster.advance(3 * DUE_S)
    service.is_database_down = False


@pytest.mark.parametrize(
    "scene",
    [
        *(crash_while_running, crash_during_the_stop, crash_after_the_wake, elections),
        *(outage_at_the_time, no_executor_at_the_time, lost_report, lost_response_and_new_work),
        *(failing_start_at_the_time, eviction, full_namespace, release_without_wakes_in_between),
        *(rollback_over_the_time, rollback_before_the_first_sleep, leader_with_a_fast_clock),
        *(rollback_that_ends_its_shards_itself, missing_state_after_a_crash),
        *(missing_state_at_the_time, park, clean_up_adds_work, failed_last_save),
    ],
)
async def test_no_fault_loses_a_wake(scene):
    async with outbox_service(wakes=True) as service:
        await scene(service)
        await service.expect_all_sent()


async def test_the_leader_logs_a_wake_without_an_answer(caplog):
    async with outbox_service(wakes=True) as service:
        await rollback_over_the_time(service)
    assert caplog.text.count("wake_unanswered namespace=test executor=ax shard=k") == 1


async def test_a_sleep_is_reported_as_idle():
    async with outbox_service(wakes=True) as service:
        await fall_asleep(service)
        page = await service.cluster.operator().events("test", kinds=["shards_ended"])
    assert [event.cause for event in page.events] == ["idle"]


@pytest.mark.parametrize(
    ("namespace", "options", "hint"),
    [
        ({}, {}, "set `idle_timeout_s`"),
        ({}, dict.fromkeys(["on_start", "on_stop"], lambda _: None), "set `idle_timeout_s`"),
        ({"shard_count": 2}, {"idle_timeout_s": 5}, "the namespace is fixed"),
        ({}, {"idle_timeout_s": 5}, ""),
        ({"policy": {"idle_shard_ttl_s": 60}}, {}, ""),
    ],
)
async def test_wakes_that_cannot_work_are_logged_once(namespace, options, hint, caplog):
    async with LocalCluster(**namespace) as cluster:
        worker = cluster.executor("a", **options)
        worker.job(cron="@hourly", wakes=True, name="bill")(waits)
        async with worker:
            await cluster.advance(15)
    assert caplog.text.count("wakes_have_no_effect") == bool(hint)
    assert hint in caplog.text


@pytest.mark.parametrize("ends_when_idle", [False, True])
async def test_wakes_have_an_effect_if_a_store_ends_the_shards(ends_when_idle, caplog):
    async def nothing(*_):
        return {}

    carts = Stored(nothing, nothing)
    async with LocalCluster() as cluster, cluster.router() as router:
        worker = cluster.executor("a")
        worker.wake_in(lambda _shard: 3600)

        @worker.task
        async def run(shard):
            await asyncio.sleep(1)
            async with carts.open(shard, ends_when_idle=ends_when_idle):
                await asyncio.Event().wait()

        async with worker:
            await cluster.advance(15)
            await router.lookup("k")
            await cluster.advance(15)
    assert caplog.text.count("wakes_have_no_effect") == (not ends_when_idle)


async def test_a_test_can_skip_to_more_wakes_than_there_are_places():
    async with LocalCluster() as cluster, cluster.router() as router:
        worker, due_s = cluster.executor("a", max_shards=2, idle_timeout_s=70), cluster.time() + 900
        worker.wake_in(lambda _shard: due_s - cluster.time())
        worker.job(cron="@yearly", wakes=False, name="report")(waits)
        async with worker:
            for key in "kl":
                await router.lookup(key)
            await cluster.until(lambda: not cluster.owners(), within_s=100)
            await cluster.advance_to_wake()
            assert len(cluster.owners()) == 1


async def test_a_key_sleeps_until_a_unix_time():
    async with outbox_service(wakes=True) as service:
        offset_s = service.cluster.time() - service.cluster.now()
        service.next_message = lambda _shard, state: min(state)[0] + offset_s if state else None
        await fall_asleep(service)
        await service.expect_all_sent()
        assert max(service.late_s.values()) < 1


@pytest.mark.parametrize("when", ["without an owner", "during its end"])
async def test_a_restored_key_that_has_run_outlasts_failing_starts(when, tmp_path):
    async with outbox_service(wakes=True) as service:
        service.cluster._node.consensus.format_for_all = 10  # so that it has no wake
        service.clean_up = lambda *_: asyncio.sleep(2)
        await service.post("k", in_s=2 * DUE_S)
        if when == "during its end":
            await service.cluster.until(lambda: service.namespace.in_flight)
            await service.cluster.operator().save_backup(tmp_path / "backup", force=True)
        await service.workers.pop("a")[0].leave()
        if when == "without an owner":
            await service.cluster.operator().save_backup(tmp_path / "backup", force=True)
        await service.cluster.forget()
        await service.cluster.operator().restore_backup(tmp_path / "backup")
        service.is_database_down = True
        await service.add("b")
        await service.cluster.advance(DUE_S)
        service.is_database_down = False
        await service.expect_all_sent()


async def test_a_key_whose_every_stop_is_unclean_starts_once_more_and_then_sleeps():
    async def refuse_block(shard, _state):
        with contextlib.suppress(Misdirected), shard.in_use():
            pass

    async with outbox_service(wakes=True) as service:
        service.clean_up = refuse_block
        await service.post("k", in_s=DUE_S)
        await service.expect_all_sent()
        assert service.starts == [("k", False)] * 4


async def test_a_key_whose_stops_fail_starts_ever_less_often():
    starts = []

    async def start(_shard):
        starts.append(cluster.time())

    async def fail_to_save(_shard):
        raise OSError("the database is down")

    async with LocalCluster() as cluster, cluster.router() as router:
        worker = cluster.executor("a", on_start=start, on_stop=fail_to_save, idle_timeout_s=2)
        worker.wake_in(lambda _shard: None)
        async with worker:
            await router.lookup("k")
            await cluster.until(lambda: len(starts) == 2)
            for _ in range(3):
                await cluster.advance_to_wake()
    assert [round((later - at) / 60) for at, later in pairwise(starts)] == [0, 1, 2, 4]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
async def test_random_faults_lose_no_wake(seed):
    rng = random.Random(seed)
    async with outbox_service(wakes=True) as service:
        for _ in range(25):
            await service.post(rng.choice("klmn"), in_s=rng.uniform(0, DUE_S))
            await service.cluster.advance(rng.uniform(0, 1.5 * IDLE_S))
            await rng.choice([service.crash, service.deploy, service.cluster.elect])()
            await service.cluster.advance(IDLE_S + 5)
        await service.expect_all_sent()


async def test_a_restored_backup_has_the_wakes(tmp_path):
    async with outbox_service(wakes=True) as service:
        await fall_asleep(service)
        await service.cluster.operator().save_backup(tmp_path / "backup")
        await service.cluster.forget()
        await service.cluster.operator().restore_backup(tmp_path / "backup")
        await service.expect_all_sent()
        assert service.starts == [("k", False), ("k", False)]


@pytest.mark.parametrize("action", ["finish", "delete asleep", "delete awake"])
async def test_finish_and_a_deletion_cancel_the_wake(action):
    async with outbox_service(wakes=True) as service:
        await fall_asleep(service)
        if action != "delete asleep":
            await service.post("k", in_s=DUE_S)
        if action == "finish":
            service.shard("k").finish()
        else:
            await service.cluster.operator().retire_shard("test", "k")
        await service.until_all_have_ended()
        assert not service.namespace.wakes.by_key


@pytest.mark.parametrize(
    "answer", [0.9, -5, "soon", True, math.nan, KeyError(), asyncio.CancelledError()]
)
async def test_a_shard_stays_if_its_time_is_near_or_unknown(answer, caplog):
    def next_message(*_):
        if isinstance(answer, BaseException):
            raise answer
        return answer

    async with outbox_service(wakes=True) as service:
        service.next_message = next_message
        await service.post("k")
        await service.cluster.advance(3 * IDLE_S)
        assert (len(service.starts), service.cluster.owners()) == (1, {"k": "a"})
    assert caplog.text.count("wake_in_failed") == (answer not in (0.9, -5))


@pytest.mark.parametrize(
    ("answer", "wakes"), [(timedelta(days=30), 1), (1e30, 1), (Decimal(90), 1), (math.inf, 0)]
)
async def test_a_distant_time_is_accepted(answer, wakes):
    async with outbox_service(wakes=True) as service:
        service.next_message = lambda *_: answer
        await fall_asleep(service)
        assert service.namespace.wakes.asleep_count == wakes


@pytest.mark.parametrize(("answer", "warnings"), [(1e9, 1), (3650 * 86_400, 0), (math.inf, 0)])
async def test_a_time_beyond_28_years_is_logged(answer, warnings, caplog):
    async with outbox_service(wakes=True) as service:
        service.next_message = lambda *_: answer
        await fall_asleep(service, "k", "l")
    assert caplog.text.count("wake_in_distant") == warnings


@pytest.mark.parametrize("why", ["a node is too old", "too many keys are asleep"])
async def test_a_shard_stays_awake_if_its_wake_cannot_be_stored(why, monkeypatch, caplog):
    async with outbox_service(wakes=True) as service:
        if why == "a node is too old":
            service.cluster._node.consensus.format_for_all = 9
        else:
            monkeypatch.setattr(heartbeat_response, "ASLEEP_MAX", 0)
        await service.post("k", in_s=DUE_S)
        await service.expect_all_sent()
        assert len(service.starts) == 1
    assert why in caplog.text


async def test_a_test_can_skip_to_each_wake():
    due, sent = {}, []
    async with LocalCluster() as cluster, cluster.router() as router:
        worker = Executor(cluster.endpoints, namespace="test", name="a", idle_timeout_s=IDLE_S)

        @worker.task
        async def remind(shard):
            await asyncio.sleep(due[shard.key] - cluster.time())
            sent.append((shard.key, round(cluster.time() - due.pop(shard.key))))
            await asyncio.Event().wait()

        @worker.wake_in
        def next_reminder(shard):
            return due[shard.key] - cluster.time() if shard.key in due else None

        async with worker:
            for key, days in {"soon": 1, "later": 30, "last": 300}.items():
                due[key] = cluster.time() + days * 86_400
                await router.lookup(key)
            await cluster.advance_to_wake()
            assert sent == [("soon", 0)]
            await cluster.run_jobs(365 * 86_400)
            assert sent == [("soon", 0), ("later", 0), ("last", 0)]
            with pytest.raises(AssertionError, match="no key of 'test' fell asleep"):
                await cluster.advance_to_wake()


@pytest.mark.long
def test_a_blocking_executor_wakes_a_plain_task():
    starts, has_woken = [], threading.Event()
    with private_node(), blocking.Router(namespace="test") as router:
        worker = blocking.Executor(namespace="test", name="a", idle_timeout_s=0.5)
        worker.wake_in(lambda _shard: None if has_woken.is_set() else 1.5)

        @worker.task
        def work(shard):
            starts.append(shard.last_stop_was_clean)
            if len(starts) == 2:
                has_woken.set()
            shard.wait_for_stop()

        with worker:
            router.lookup("k")
            assert has_woken.wait(60)
    assert starts == [False, True]


async def waits(_shard):
    pass


@pytest.mark.parametrize(
    "function", [waits, 5, lambda: 1, lambda _shard, state: state], ids=range(4)
)
def test_a_function_that_cannot_be_called_is_refused_at_once(function):
    with pytest.raises(TypeError, match="wake_in"):
        Executor(["http://127.0.0.1:1"], namespace="test", name="a").wake_in(function)
