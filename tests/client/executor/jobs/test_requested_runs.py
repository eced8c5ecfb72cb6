"""`Operator.run_job` against the real coordinator and kit, in virtual time."""

import asyncio
from datetime import datetime, timedelta

import pytest

from coordinator.core.tracking.job_runs import Run
from shard_coordinator import errors
from shard_coordinator.network.transport import TransportFailed
from tests.client.executor.jobs.site import DAY, HOUR

NOON = {"cron": "0 12 * * *", "timezone": "Europe/Paris"}  # in three hours
HEARTBEAT_S = 2.0


async def prepare(site, schedule=NOON, shards=1, **options):
    """Return worker a, which has all shards. Worker b has none."""
    await site.cluster.operator().pause_balance("test", reason="test")
    (first,) = await site.start("a", schedule=schedule, **options)
    await site.declare(shards)
    await site.start("b", schedule=schedule, **options)
    await site.cluster.advance(3)
    return first


async def request(site, key="0"):
    return await site.cluster.operator().run_job("test", "sync", key)


async def result_of(site, run, **options):
    return await site.cluster.operator().wait_job_run("test", run, **options)


async def run_now(site, key="0"):
    return await result_of(site, await request(site, key))


async def state_of(site):
    return (await site.show("0")).jobs[0].state


@pytest.mark.parametrize("schedule", [NOON, {"every": DAY}, {"every": lambda _: DAY}])
async def test_a_run_begins_within_a_heartbeat_and_leaves_the_schedule_alone(site, schedule):
    await prepare(site, schedule)
    await site.cluster.run_jobs(DAY)
    (before,) = (await site.show("0")).jobs
    site.done.clear()
    run = await request(site)
    await site.cluster.until(lambda: site.done, within_s=HEARTBEAT_S + 0.1)
    result = await result_of(site, run)
    assert (result.state, result.executor, result.due) == ("succeeded", "a", run.requested_at)
    (after,) = (await site.show("0")).jobs
    assert after.last_run >= run.requested_at
    await site.cluster.move("0", "b")
    await site.cluster.run_jobs(DAY)
    requested, scheduled = site.done["0"]
    assert requested == datetime.fromisoformat(run.requested_at)
    assert scheduled == datetime.fromisoformat(before.next_run)
    assert requested.tzinfo == scheduled.tzinfo


async def test_a_request_waits_for_the_run_that_is_under_way(site):
    site.duration_s = lambda *_: 15
    await prepare(site, {"every": DAY})
    await request(site)
    await site.cluster.advance(5)
    assert len(site.begun["0"]) == 1
    await site.cluster.advance(25)
    assert len(set(site.done["0"])) == 2


async def test_requests_during_a_run_share_one_more_run_with_another_due(site):
    await prepare(site)
    site.duration_s = lambda *_: 30
    first = await request(site)
    await site.cluster.until(lambda: site.begun)
    later = []
    for _ in range(20):
        later.append(await request(site))
        await asyncio.sleep(0.5)
    results = [await result_of(site, run) for run in (first, *later)]
    await site.cluster.advance(60)
    assert {result.state for result in results} == {"succeeded"}
    assert {result.due for result in results[1:]} == {later[0].requested_at}
    assert (len(site.begun["0"]), len(set(site.done["0"])), site.most_active) == (2, 2, 1)


async def test_a_due_time_during_a_requested_run_follows_it(site):
    await prepare(site, {"cron": "1 8 * * *"})
    site.duration_s = lambda *_: 70
    await run_now(site)
    await site.cluster.advance(75)
    assert [due.minute for due in site.done["0"]] == [0, 1]
    assert site.most_active == 1


async def test_a_request_at_the_very_due_time_gets_another_due(site, monkeypatch):
    await prepare(site)
    await site.cluster.run_jobs(3 * HOUR)
    (noon,) = site.done["0"]
    at_noon = {"requested_ms": round(1000 * noon.timestamp())}
    monkeypatch.setattr("coordinator.api.admin.jobs.Run", lambda **fields: Run(**fields | at_noon))
    await run_now(site)
    assert site.done["0"] == [noon, noon + timedelta(milliseconds=1)]


@pytest.mark.parametrize("slots", [1, 10])
async def test_a_request_goes_before_a_burst(site, slots):
    site.duration_s = lambda *_: 5
    await prepare(site, {"every": DAY}, shards=60, max_concurrent_jobs=slots)
    for key in ("59", "0"):  # one waits, and the other has run
        assert (await result_of(site, await request(site, key), timeout_s=14)).state == "succeeded"


@pytest.mark.heavy
async def test_requests_for_all_tenants_make_a_frequent_job_skip_no_run(site):
    site.duration_s = lambda *_: 1
    worker = site.worker("a", {"every": 20})

    @worker.job(**NOON)
    async def export(_shard):
        await asyncio.sleep(9)

    await site.enter(worker)
    await site.declare(60)
    await site.cluster.advance(20)
    for key in range(60):
        await site.cluster.operator().run_job("test", "export", key)
    await site.cluster.advance(90)
    assert {gap for key in site.done for gap in site.gaps_s(key)} == {20}


async def test_with_full_slots_a_request_joins_the_late_run(site):
    site.duration_s = lambda *_: 40
    await prepare(site, {"every": DAY}, shards=2, max_concurrent_jobs=1)
    (late,) = {"0", "1"} - site.begun.keys()
    run = await request(site, late)
    with pytest.raises(errors.TimedOut, match="last seen waiting"):
        await result_of(site, run, timeout_s=20)
    result = await result_of(site, run)
    await site.cluster.advance(10)
    assert (result.state, len(site.begun[late]), site.most_active) == ("succeeded", 1, 1)
    assert result.due < run.requested_at


@pytest.mark.heavy
@pytest.mark.parametrize("owner", ["a", "b"])
@pytest.mark.parametrize("retries", [None, 0, 2])
async def test_a_request_repeats_a_failed_due_time_at_once(site, retries, owner):
    await prepare(site, NOON | {"retries": retries})
    site.fails = lambda *_: True
    await site.cluster.run_jobs(4 * HOUR)
    await site.cluster.operator().pin_shard("test", "0", owner, reason="test")
    await site.cluster.advance(3)
    attempts = len(site.begun["0"])
    failed = await result_of(site, await request(site), timeout_s=3)
    assert (failed.state, failed.executor) == ("failed", owner)
    assert "no route to" in failed.error
    assert "hunter2" not in failed.error
    await site.cluster.advance(20)
    assert (len(site.begun["0"]), await state_of(site)) == (attempts + 1, "failing")
    site.fails = lambda *_: False
    assert (await result_of(site, await request(site), timeout_s=3)).state == "succeeded"
    assert (len(set(site.begun["0"])), await state_of(site)) == (1, "idle")
    await site.cluster.run_jobs(DAY)
    assert site.gaps_s("0") == [DAY]


@pytest.mark.parametrize("retries", [None, 0, 2])
async def test_an_extra_run_that_fails_is_shown_and_uses_up_no_retries(site, retries):
    await prepare(site, NOON | {"retries": retries})
    site.fails = lambda *_: True
    for _ in range(8):
        assert (await run_now(site)).state == "failed"
    await site.cluster.run_jobs(HOUR)
    await site.cluster.move("0", "b")
    await site.cluster.run_jobs(HOUR)
    assert (len(set(site.begun["0"])), len(site.begun["0"])) == (8, 8)
    assert await state_of(site) == "failing"
    site.begun.clear()
    await site.cluster.run_jobs(HOUR + 300)
    assert {due.hour for due in site.begun["0"]} == {12}
    attempts = len(site.begun["0"])
    assert attempts >= 4 if retries is None else attempts == retries + 1


async def test_a_timeout_fails_the_request(site):
    await prepare(site, NOON | {"timeout_s": 5})
    site.duration_s = lambda *_: 60
    result = await run_now(site)
    assert (result.state, result.duration_s) == ("failed", 5)
    assert "took over 5 s" in result.error


async def test_a_free_slot_is_used_although_retries_have_their_share(site):
    site.fails = lambda *_: True
    await site.start("a", schedule={"every": DAY}, max_concurrent_jobs=4)
    await site.declare(4)
    await site.cluster.advance(1)
    site.duration_s = lambda *_: 100
    await site.cluster.advance(20)
    waiting = next(key for key in "0123" if not site.active[key])
    await request(site, waiting)
    await site.cluster.until(lambda: site.active[waiting], within_s=HEARTBEAT_S + 0.1)


async def move(site, _worker):
    await site.cluster.operator().move_shard("test", "0", to="b", reason="test")


async def leave(_site, worker):
    await worker.leave()


async def crash(site, _worker):
    site.cluster.cut("a")


async def elect(site, _worker):
    await site.cluster.elect()


async def crash_and_elect(site, worker):
    await crash(site, worker)
    await elect(site, worker)


async def leave_in_election(site, worker):
    await asyncio.gather(site.cluster.elect(4), worker.leave())


async def outage(site, _worker):
    site.cluster.down()
    await asyncio.sleep(30)
    site.cluster.up()


async def park(site, _worker):
    await site.cluster.operator().drain_shard("test", "0", reason="test")
    await asyncio.sleep(25)
    await site.cluster.operator().undrain_shard("test", "0")


STAGES = ("unsent", "queued", "running", "ended")
RESULTS = {
    move: ("succeeded", "succeeded", "succeeded", "succeeded"),
    leave: ("succeeded", "succeeded", "succeeded", "succeeded"),
    crash: ("succeeded", "succeeded", "lost", "succeeded"),
    elect: ("lost", "succeeded", "succeeded", "succeeded"),
    crash_and_elect: ("lost", "lost", "lost", "lost"),
    leave_in_election: ("lost", "lost", "succeeded", "lost"),  # it exits before there is a leader
    outage: ("lost", "lost", "lost", "succeeded"),
    park: ("lost", "lost", "succeeded", "succeeded"),
}


@pytest.mark.heavy
@pytest.mark.parametrize("stage", STAGES)
@pytest.mark.parametrize("event", RESULTS)
async def test_through_a_fault_a_request_runs_at_most_once_and_its_result_is_true(
    site, event, stage
):
    worker = await prepare(site, shards=2, max_concurrent_jobs=1)
    site.duration_s = lambda *_: 18
    if stage == "queued":
        await request(site, "1")
    run = await request(site)
    await asyncio.sleep({"unsent": 0, "ended": 25}.get(stage, 3))
    await event(site, worker)
    result = await result_of(site, run)
    site.cluster.heal("a")
    await site.cluster.advance(30)
    assert result.state == RESULTS[event][STAGES.index(stage)]
    assert len(site.begun["0"]) <= 1
    assert len(site.done["0"]) == (result.state == "succeeded" or stage == "ended")


async def test_a_run_of_which_the_leader_never_heard_is_repeated_with_the_same_due(site):
    await prepare(site, shards=2, max_concurrent_jobs=1)
    site.duration_s = lambda *_: 4
    await request(site, "1")
    run = await request(site)
    await site.cluster.advance(3)
    site.cluster.cut("a")
    result = await result_of(site, run)
    assert (result.state, result.executor) == ("succeeded", "b")
    assert site.begun["0"] == [datetime.fromisoformat(run.requested_at)] * 2


async def test_scheduled_successes_do_not_count_for_a_lost_request(site):
    await prepare(site, {"every": 1})
    run = await request(site)
    await site.cluster.elect()
    assert (await result_of(site, run)).state == "lost"
    assert site.done["0"][-1] > datetime.fromisoformat(run.requested_at) + timedelta(seconds=5)


@pytest.mark.parametrize("has_election", [False, True])
async def test_a_request_that_is_retried_after_a_lost_response_runs_once(site, has_election):
    await prepare(site)
    deliver, responses = site.cluster.wire.request, []

    async def lose_first_response(method, url, *rest):
        response = await deliver(method, url, *rest)
        if url.endswith("/run") and not responses:
            responses.append(response)
            await site.cluster.until(lambda: site.done)
            if has_election:
                await site.cluster.elect(0.1)
            raise TransportFailed("reset", was_sent=True)
        return response

    site.cluster.wire.request = lose_first_response
    assert (await run_now(site)).state == "succeeded"
    await site.cluster.advance(15)
    assert len(site.begun["0"]) == 1


async def test_a_run_whose_reports_are_lost_is_not_repeated_when_it_is_offered_again(site):
    await prepare(site)
    deliver = site.cluster.wire.request

    async def replay_first_offer(method, url, *rest):
        response = offers[0] if offers and url.endswith("/a/jobs") else None
        response = response or await deliver(method, url, *rest)
        if b"requested_ms" in response.body:
            offers.append(response)
            await asyncio.sleep(0.1)
        return response

    offers = []
    site.cluster.wire.request = replay_first_offer
    run = await request(site)
    await site.cluster.until(lambda: len(offers) > 5)
    site.cluster.wire.request = deliver
    assert (await result_of(site, run)).state == "succeeded"
    assert len(site.begun["0"]) == 1


@pytest.mark.long
async def test_a_request_for_every_shard_is_delivered_within_a_heartbeat(site):
    await prepare(site, shards=300)
    runs = [await request(site, key) for key in range(300)]
    await site.cluster.until(lambda: len(site.done) == 300, within_s=HEARTBEAT_S + 1)
    assert {(await result_of(site, run)).state for run in runs} == {"succeeded"}
    assert set(map(len, site.begun.values())) == {1}


async def test_a_request_asks_a_failing_schedule_function_again(site):
    intervals = {}

    async def interval(shard):
        return intervals[shard.key]

    await prepare(site, {"every": interval}, shards=2)
    await site.cluster.run_jobs(HOUR)
    failed = await result_of(site, await request(site), timeout_s=3)
    assert (failed.state, failed.error) == ("failed", "schedule: KeyError: '0'")
    intervals |= {"0": DAY, "1": None}
    assert (await result_of(site, await request(site), timeout_s=4)).state == "succeeded"
    off = await run_now(site, "1")
    assert (off.state, off.error) == ("failed", "the job is off for this shard")
    with pytest.raises(errors.Conflict, match="is off for shard '1'"):
        await request(site, "1")
    assert {key: len(runs) for key, runs in site.begun.items()} == {"0": 1}


async def test_a_request_that_cannot_run_gets_a_clear_error(site):
    async def nothing(_shard): ...

    operator = site.cluster.operator()
    await site.declare(2)
    with pytest.raises(errors.Unassigned, match="no owner to run the job"):
        await request(site)
    await site.start("a", schedule=NOON)
    await site.cluster.advance(3)
    with pytest.raises(errors.NotFound, match=r"has no job 'synk'.* sync"):
        await operator.run_job("test", "synk", "0")
    with pytest.raises(errors.NotFound, match="shard '7' does not exist"):
        await request(site, 7)
    await operator.drain_shard("test", "1", reason="test")
    with pytest.raises(errors.ShardParked, match="undrain"):
        await request(site, "1")
    await site.enter(site.cluster.executor("old", on_start=nothing, on_stop=nothing))
    await site.cluster.move("0", "old")
    with pytest.raises(errors.Conflict, match=r"executor old .* reports no jobs"):
        await request(site)
    assert not site.begun


@pytest.mark.parametrize("text", ["gave up (attempt 3 of 3)", "schedule: busy (attempt 2 of 4)"])
async def test_an_errors_own_text_is_no_count_of_attempts(site, text):
    def fail(*_):
        raise OSError(text)

    await prepare(site, NOON | {"retries": 2})
    site.fails = fail
    for _ in range(2):
        assert text in (await run_now(site)).error
    await site.cluster.run_jobs(4 * HOUR)
    assert [(due.day, due.hour) for due in site.begun["0"]] == [(15, 9)] * 2 + [(15, 12)] * 3
