"""`@executor.job` against the real coordinator, in virtual time."""

import asyncio
import threading
from datetime import timedelta
from itertools import pairwise

import pytest

from shard_coordinator import LoadRecorder, errors
from shard_coordinator.executor.jobs import records
from tests.client.executor.jobs.site import DAY, HOUR, running_site


async def move(site, _worker):
    await site.cluster.move("0", "b")


async def leave(_site, worker):
    await worker.leave()


async def move_while_records_fail(site, worker):
    site.jobs_route = "down"
    moving = asyncio.create_task(move(site, worker))
    await asyncio.sleep(15)
    assert not moving.done()
    site.jobs_route = "up"
    await moving


async def leave_in_election(site, worker):
    await asyncio.gather(site.cluster.elect(4), worker.leave())


async def outage(site, worker):
    site.cluster.down()
    await asyncio.sleep(30)
    site.cluster.up()
    await asyncio.sleep(5)
    await worker.leave()


async def lose_lease(site, _worker):
    await site.cluster.expire("a")


async def lose_state(site, worker):
    await asyncio.sleep(5)
    await site.cluster.forget()
    await asyncio.sleep(15)
    await worker.leave()


@pytest.mark.heavy
@pytest.mark.parametrize("duration_s", [0.0, 3.0], ids=["just_ended", "under_way"])
@pytest.mark.parametrize(
    "event",
    [move, leave, move_while_records_fail, leave_in_election, outage, lose_lease, lose_state],
)
async def test_each_due_time_runs_once(site, event, duration_s):
    site.duration_s = lambda *_: duration_s
    (first,) = await site.start("a")
    await site.declare(1)
    await site.start("b")
    await site.cluster.until(lambda: site.begun, within_s=0.1)
    await event(site, first)
    await site.cluster.run_jobs(2 * HOUR)
    assert site.cluster.owners() == {"0": "b"}
    assert site.begun == site.done
    assert site.gaps_s("0") == [HOUR, HOUR]


@pytest.mark.heavy
@pytest.mark.parametrize("event", [lose_lease, leave])
@pytest.mark.parametrize("catches", [False, True])
async def test_an_interrupted_run_is_repeated_with_the_same_due(site, event, catches):
    first, cut = site.cluster.executor("a", on_start=None, on_stop=None), []

    @first.job(every=HOUR)
    async def sync(_shard, due):
        try:
            await asyncio.sleep(600)
        except asyncio.CancelledError:
            cut.append((due, dict(site.begun)))
            if not catches:
                raise

    await site.enter(first)
    await site.declare(1)
    await site.start("b")
    await event(site, first)
    await site.cluster.advance(5)
    assert cut == [(*site.done["0"], {})]
    assert (await site.show("0")).jobs[0].last_error is None


@pytest.mark.long
async def test_a_move_waits_as_long_as_the_jobs_timeout_allows(site):
    site.duration_s = lambda *_: 330
    await site.start("a", schedule={"every": DAY, "timeout_s": 400})
    await site.declare(1)
    await site.start("b", schedule={"every": DAY})
    await site.cluster.operator().drain_executor("test", "a", reason="test")
    await site.cluster.advance(335)
    assert (len(site.begun["0"]), len(site.done["0"]), site.cluster.owners()) == (1, 1, {"0": "b"})


async def test_one_run_makes_up_for_downtime_even_before_the_first(site):
    schedule = {"cron": "0 12 * * *", "timezone": "Europe/Paris"}
    (first,) = await site.start("a", schedule=schedule)
    await site.declare(1)
    await first.leave()
    await site.cluster.run_jobs(3 * DAY)
    assert not site.begun
    await site.start("b", schedule=schedule)
    await site.cluster.advance(5)
    assert [due.isoformat() for due in site.done["0"]] == ["2027-01-17T12:00:00+01:00"]


async def test_a_first_due_time_before_the_records_are_read_is_not_skipped(site):
    await site.start("a", schedule={"cron": "1 8 * * *"})
    await site.cluster.advance(50)
    site.jobs_route = "down"
    await site.declare(1)
    await site.cluster.advance(20)
    site.jobs_route = "up"
    await site.cluster.until(lambda: site.done)


@pytest.mark.heavy
@pytest.mark.parametrize("new", ["shard", "job", "schedule"])
async def test_a_crash_just_after_a_start_skips_no_first_due_time(site, new):
    schedule = {"cron": "1 8 * * *"}  # it is 8:00
    if new != "shard":
        old = site.cluster.executor("old", on_start=None, on_stop=None)

        async def sync(_shard): ...

        sync.__name__ = "sync" if new == "schedule" else "other"
        old.job(cron="0 12 * * *")(sync)
        await site.enter(old)
        await site.declare(1)
        await old.leave()
    (first,) = await site.start("a", schedule=schedule)
    if new == "shard":
        await site.declare(1)
    await site.cluster.until(first.running)
    await asyncio.sleep(0.1)
    site.cluster.cut("a")  # for good, so the nodes see a crash
    await site.cluster.advance(70)
    await site.start("b", schedule=schedule)
    await site.cluster.advance(30)
    assert [due.isoformat() for due in site.done["0"]] == ["2027-01-15T08:01:00+00:00"]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("schedule", "waits"),
    [({"cron": "1 8 * * *"}, True), ({"every": DAY}, False), ({"every": 5}, False)],
)
async def test_a_run_that_no_other_owner_would_repeat_waits_for_its_record(site, schedule, waits):
    await site.start("a", schedule=schedule)
    await site.cluster.advance(50)
    site.jobs_route = "read_only"
    await site.declare(1)
    await site.cluster.advance(20)
    assert bool(site.begun) != waits
    site.jobs_route = "up"
    await site.cluster.until(lambda: site.done, within_s=3)


async def test_a_new_cron_shard_makes_up_for_no_earlier_time(site):
    await site.start("a", schedule={"cron": "1 8 * * *"})
    await site.cluster.advance(70)
    await site.declare(1)
    await site.cluster.advance(10)
    assert not site.begun


async def test_a_shard_that_returns_before_its_records_are_written_repeats_no_run(
    site, monkeypatch
):
    site.duration_s = lambda _, key: 6 - int(key) / 10
    await site.start("a", schedule={"every": DAY})
    await site.declare(6)
    await site.cluster.advance(4)  # the records will be queued in the reverse order of the reads
    monkeypatch.setattr(records, "_BATCH_MAX", 1)
    site.jobs_route = "down"
    await site.cluster.advance(3)
    site.cluster.down()
    await asyncio.sleep(30)
    site.cluster.up()
    await asyncio.sleep(15)
    site.jobs_route = "up"
    await site.cluster.advance(10)
    assert len(site.cluster.owners()) == 6
    assert [len(dues) for dues in site.begun.values()] == [1] * 6


async def test_no_run_begins_while_a_move_waits_for_another(site):
    worker = site.worker("a", {"every": 1})

    @worker.job(every=DAY)
    async def report(_shard):
        await asyncio.sleep(20)

    await site.enter(worker)
    await site.declare(1)
    await site.start("b")
    await site.cluster.operator().drain_executor("test", "a", reason="test")
    await site.cluster.advance(5)
    site.begun.clear()
    await site.cluster.advance(5)
    assert (site.begun, site.cluster.owners()) == ({}, {"0": "a"})


async def test_an_overrun_is_followed_by_one_run(site):
    site.duration_s = lambda _, key: 35 if len(site.begun[key]) == 2 else 0
    await site.start("a", schedule={"every": 10})
    await site.declare(1)
    await site.cluster.advance(60)
    assert (site.gaps_s("0")[:3], site.most_active) == ([10, 30, 10], 1)


@pytest.mark.parametrize("step_h", [-3, 3])
async def test_a_step_of_the_leaders_clock_neither_doubles_nor_drops_a_run(site, step_h):
    (first,) = await site.start("a", schedule={"cron": "0 9 * * *"})  # it is 8:00
    await site.declare(1)
    await site.cluster.run_jobs(2 * HOUR if step_h < 0 else 5)
    site.cluster._clock.skipped_ms += step_h * HOUR * 1000
    await site.cluster.advance(70)
    assert len(site.done["0"]) == 1
    await site.start("b", schedule={"cron": "0 9 * * *"})
    await first.leave()
    await site.cluster.run_jobs(30 * HOUR)
    assert site.gaps_s("0") == [DAY]


async def test_jobs_go_on_after_a_clock_that_was_a_year_ahead(site):
    await site.start("a")
    await site.declare(1)
    for step_days in (365, -365):
        site.cluster._clock.skipped_ms += step_days * DAY * 1000
        await site.cluster.advance(70)
    await site.cluster.run_jobs(2 * HOUR)
    assert site.gaps_s("0")[-1] == HOUR
    await site.cluster.advance(3)
    assert (await site.show("0")).jobs[0].next_run.startswith("2027")


async def test_short_jobs_write_no_log_entry_and_survive_a_move(site):
    await site.start("a", "b", schedule={"every": 5})
    await site.cluster.place({"0": "a"})
    store, commands = site.cluster._node.replica, []
    execute = store.execute
    store.execute = lambda entry: commands.append(type(entry).__name__) or execute(entry)
    await site.cluster.advance(70)
    await site.cluster.move("0", "b")
    await site.cluster.advance(20)
    assert "MoveShard" in commands or "Once" in commands
    assert "RecordJobs" not in commands
    assert set(site.gaps_s("0")) == {5}
    assert (await site.show("0")).jobs[0].last_run


async def test_a_backup_has_the_records(tmp_path):
    async with running_site() as site:
        await site.start("a")
        await site.declare(3)
        await site.cluster.advance(5)
        await site.cluster.operator().save_backup(tmp_path / "backup")
        saved = (await site.show("0")).jobs
    async with running_site() as site:
        await site.cluster.operator().restore_backup(tmp_path / "backup")
        (worker,) = await site.start("b")
        await site.cluster.advance(30)
        assert (len(worker.running()), site.begun) == (3, {})
        assert (await site.show("0")).jobs == saved != []


async def test_the_longest_overdue_run_gets_the_next_slot(site):
    await site.start("a", schedule={"every": 60}, max_concurrent_jobs=2)
    await site.declare(20)
    await site.cluster.advance(1)
    site.begun.clear()
    site.duration_s = lambda *_: 8
    first_dues = {key: dues[-1] for key, dues in site.done.items()}
    await site.cluster.advance(110)
    assert (list(site.begun), site.most_active) == (sorted(first_dues, key=first_dues.get), 2)


@pytest.mark.long
async def test_a_failing_job_is_retried_shown_and_does_not_stop_the_others(site):
    polls = []
    site.fails = lambda _, key: key == "0"

    async def poll(shard, due):
        await asyncio.sleep(4)
        shard.require_owned()
        polls.append((shard.key, due))

    for name in "abc":
        worker = site.worker(name, {"every": DAY})
        worker.job(every=5)(poll)
        await site.enter(worker)
    await site.declare(12)
    await site.cluster.advance(240)
    shard = await site.show("0")
    assert (shard.health, shard.parked) == ("failing", None)
    assert shard.jobs[1].last_error == "OSError: no route to postgres://***@db"
    site.fails = lambda *_: False
    await site.cluster.until(lambda: site.done["0"], within_s=300)
    await site.cluster.advance(3)
    assert set(site.begun["0"]) == set(site.done["0"])
    assert (await site.show("0")).health == "running"
    dues = [due for key, due in polls if key == "0"]
    assert {b - a for a, b in pairwise(dues)} == {timedelta(seconds=5)}


@pytest.mark.long
async def test_shards_leave_a_worker_on_which_jobs_fail(site):
    await site.start("a", "b", "c", schedule={"every": 60})
    await site.declare(30)
    await site.cluster.advance(30)
    site.fails = lambda worker, _: worker == "a"
    await site.cluster.advance(150)
    assert list(site.cluster.owners().values()).count("a") <= 1
    assert {gap for key in site.done for gap in site.gaps_s(key)} == {60}


async def test_runs_that_time_out_leave_slots_for_the_others(site):
    site.duration_s = lambda _, key: 0 if key == "0" else 999
    await site.start("a", schedule={"every": 2, "timeout_s": 5}, max_concurrent_jobs=2)
    await site.declare(5)
    await site.cluster.advance(60)
    assert set(site.gaps_s("0")[-20:]) == {2}
    assert (await site.show("1")).jobs[0].last_error == "TimeoutError: the run took over 5 s"


async def test_jobs_that_hang_for_all_shards_leave_a_slot_for_another_job(site):
    worker = site.worker("a", {"every": 5})

    @worker.job(every=300)
    async def orders(_shard):
        await asyncio.sleep(30)

    @worker.job(every=300)
    async def invoices(_shard):
        await asyncio.sleep(30)

    await site.enter(worker)
    await site.declare(30)
    await site.cluster.advance(20)
    assert min(len(site.done[str(key)]) for key in range(30)) >= 4


async def test_a_job_that_moves_keeps_its_error_until_it_succeeds(site):
    await site.start("a", schedule={"every": DAY})
    site.fails = lambda worker, key: (worker, key) == ("a", "0")
    site.duration_s = lambda worker, _: 15 if worker == "b" else 0
    await site.declare(5)
    await site.start("b", schedule={"every": DAY})
    await site.cluster.advance(3)
    await site.cluster.operator().move_shard("test", "0", "b", reason="test")
    await site.cluster.until(lambda: site.cluster.owners().get("0") == "b")
    assert "no route" in (await site.show("0")).last_error.error
    await site.cluster.advance(12)
    assert (await site.show("0")).health == "failing"
    await site.cluster.advance(8)
    assert (await site.show("0")).health == "running"


@pytest.mark.long
async def test_a_failing_task_does_not_stop_its_shards_jobs(site):
    async def task(shard):
        if shard.key == "0":
            raise ValueError("broken")
        await asyncio.Event().wait()

    site.duration_s = lambda *_: 3
    for name in "ab":
        worker = site.worker(name, {"every": 10})
        worker.task(task)
        await site.enter(worker)
    await site.declare(6)
    await site.cluster.advance(300)
    assert (await site.show("0")).health == "failing"
    assert site.gaps_s("0")[:28] == [10] * 28


@pytest.mark.parametrize("error", [SystemExit(1), asyncio.CancelledError(), errors.LeaseLost("x")])
async def test_any_error_of_a_job_is_a_failed_run(site, error):
    worker = site.worker("a")

    @worker.job(every=DAY)
    async def broken(_shard):
        raise error

    await site.enter(worker)
    await site.declare(1)
    await site.cluster.advance(10)
    assert 2 <= (await site.show("0")).failures <= 5


async def test_plain_functions_share_threads_and_count_as_load(site):
    recorder, threads = LoadRecorder(), []
    worker = site.worker("a", max_concurrent_jobs=3, recorder=recorder)

    @worker.job(every=HOUR)
    def report(_shard):
        threads.append(threading.current_thread())

    await site.enter(worker)
    await site.declare(30)
    await site.cluster.until(lambda: len(threads) >= 30)
    await site.cluster.advance(5)
    assert len(set(threads)) <= 3
    assert (await site.show("0")).load is not None
    await worker.leave()
    for thread in set(threads):
        thread.join()


async def test_the_load_follows_a_job_that_becomes_slow(site):
    await site.start("a", schedule={"every": 2})
    await site.declare(1)
    await site.cluster.advance(15)
    site.duration_s = lambda *_: 1
    await site.cluster.advance(40)
    assert 0.1 < (await site.show("0")).load <= 0.5


async def test_a_repeated_error_is_logged_with_one_traceback(site, caplog):
    site.fails = lambda _worker, _key: True
    await site.start("a")
    await site.declare(1)
    await site.cluster.until(lambda: len(site.begun["0"]) > 3)
    logged = [one for one in caplog.records if one.msg.startswith("job_failed")][:3]
    assert [bool(one.exc_info) for one in logged] == [True, False, False]
    assert "no route" in logged[-1].getMessage()


@pytest.mark.parametrize("kind", ["generator", "task"])
async def test_a_shards_state_outlasts_its_running_job(site, kind):
    worker, events = site.worker("a"), []

    async def generator(_shard):
        await asyncio.sleep(2)
        events.append("loaded")
        yield
        events.append("saved")

    async def task(shard):
        events.append("loaded")
        try:
            while True:
                with shard.in_use():
                    await asyncio.sleep(0.3)
        finally:
            events.append("saved")

    @worker.job(every=DAY)
    async def report(shard):
        events.append("began")
        await asyncio.sleep(10)
        with shard.in_use():
            events.append("ended")

    worker.shard(generator) if kind == "generator" else worker.task(task)
    await site.enter(worker)
    await site.declare(1)
    await site.start("b")
    await site.cluster.advance(4)
    await site.cluster.move("0", "b")
    assert events == ["loaded", "began", "ended", "saved"]


async def test_jobs_set_no_task_factory_and_keep_no_task_for_an_idle_shard(site):
    await site.start("a")
    await site.declare(100)
    await site.cluster.advance(1)
    assert asyncio.get_running_loop().get_task_factory() is None
    assert len(asyncio.all_tasks()) < 30


@pytest.mark.long
async def test_a_hung_run_makes_its_job_late(site):
    site.duration_s = lambda *_: 400
    await site.start("a", schedule={"every": 5})
    await site.declare(1)
    await site.cluster.advance(330)
    response = await site.cluster.wire.request("GET", f"{site.cluster.url}/metrics", {}, None)
    (line,) = (one for one in response.body.splitlines() if b"job_late_seconds{" in one)
    assert 310 <= float(line.split()[-1]) <= 330


@pytest.mark.long
@pytest.mark.parametrize("has_recorder", [False, True])
async def test_a_worker_that_falls_behind_is_relieved(has_recorder):
    async with running_site(policy={"balancer": {"mode": "on"}}) as site:
        for name in "abc":
            recorder = LoadRecorder(cpu_clock=float) if has_recorder else None
            await site.start(name, schedule={"every": 60}, recorder=recorder)
        await site.declare(150)
        await site.cluster.advance(200)
        heavy = {key for key, owner in site.cluster.owners().items() if owner == "a"}
        site.duration_s = lambda _, key: 20 if key in heavy else 0.1
        await site.cluster.advance(600)
        assert sum(site.cluster.owners()[key] == "a" for key in heavy) <= 30
        assert {gap for key in site.done for gap in site.gaps_s(key)[-4:]} == {60}


@pytest.mark.long
async def test_a_daily_burst_on_all_workers_moves_nothing():
    async with running_site(policy={"balancer": {"mode": "on"}}) as site:
        site.duration_s = lambda _, key: 5 + int(key) % 40
        await site.start("a", "b", "c", schedule={"cron": "5 8 * * *"})
        await site.declare(300)
        await site.cluster.advance(290)
        before = site.cluster.owners()
        await site.cluster.advance(900)
        assert (len(site.done), site.cluster.owners()) == (300, before)


@pytest.mark.long
async def test_a_daily_burst_makes_a_frequent_job_skip_no_run():
    async def report(shard):
        await asyncio.sleep(10 + int(shard.key) % 20)

    async with running_site(policy={"balancer": {"mode": "on"}}) as site:
        site.duration_s = lambda *_: 2  # which needs over three slots of each worker
        for name in "ab":
            worker = site.worker(name, {"every": 60})
            worker.job(cron="2 8 * * *")(report)
            await site.enter(worker)
        await site.declare(200)
        await site.cluster.advance(110)
        before = site.cluster.owners()
        await site.cluster.advance(400)
        assert {gap for key in site.done for gap in site.gaps_s(key)} == {60}
        assert site.cluster.owners() == before
