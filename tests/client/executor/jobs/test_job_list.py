"""What `Operator.jobs` and `Operator.job_shards` show of real workers, in virtual time."""

import pytest

from shard_coordinator import errors
from tests.client.executor.jobs.site import DAY, HOUR


async def counts(site):
    (job,) = await site.cluster.operator().jobs("test")
    return {"shards": job.shards, "running": job.running, "late": job.late, "failing": job.failing}


async def states(site, **options):
    page = await site.cluster.operator().job_shards("test", "sync", **options)
    return [(row.key, row.state) for row in page.shards]


@pytest.mark.heavy
@pytest.mark.parametrize("period_s", [5, 60], ids=["unstored", "stored"])
async def test_shards_are_listed_worst_first_also_after_an_election(site, period_s):
    site.duration_s = lambda _, key: DAY if key == "1" else 0
    site.fails = lambda _, key: key == "2"
    await site.start("a", "b", schedule={"every": period_s})
    await site.declare(3)
    await site.cluster.advance(110)
    for _ in range(2):
        assert await counts(site) == {"shards": 3, "running": 1, "late": 1, "failing": 1}
        assert await states(site) == [("2", "failing"), ("1", "late"), ("0", "idle")]
        await site.cluster.elect()
        await site.cluster.advance(5)
    assert await states(site, state="Running") == [("1", "late")]
    assert await states(site, limit=1) == [("2", "failing")]
    site.fails = lambda *_: False
    await site.cluster.advance(period_s + 3)
    assert await states(site, state="failing") == []


@pytest.mark.heavy
async def test_a_burst_is_counted_beyond_the_shards_that_a_heartbeat_names(site):
    site.duration_s = lambda *_: 600
    await site.start("a", schedule={"cron": "1 8 * * *"}, max_concurrent_jobs=150)
    await site.declare(600)
    await site.cluster.advance(65)
    assert await counts(site) == {"shards": 600, "running": 150, "late": 0, "failing": 0}
    await site.cluster.advance(10)
    assert await counts(site) == {"shards": 600, "running": 150, "late": 450, "failing": 0}


async def test_without_workers_shards_are_late_unless_they_are_parked_or_off(site):
    async def interval(shard):
        return None if shard.key == "0" else HOUR

    (worker,) = await site.start("a", schedule={"every": interval})
    await site.declare(3)
    await site.cluster.advance(3)
    await site.cluster.operator().drain_shard("test", "1", reason="test")
    await worker.leave()
    await site.cluster.run_jobs(2 * HOUR)
    assert await states(site) == [("2", "late"), ("1", "parked"), ("0", "off")]
    assert await counts(site) == {"shards": 1, "running": 0, "late": 1, "failing": 0}


async def test_a_renamed_job_is_not_listed(site):
    (old,) = await site.start("a")
    await site.declare(1)
    await site.start("b", schedule={"every": HOUR, "name": "renamed"})
    await old.leave()
    await site.cluster.advance(3)
    assert [job.name for job in await site.cluster.operator().jobs("test")] == ["renamed"]
    with pytest.raises(errors.NotFound, match="no executor has a job named 'sync'"):
        await states(site)


@pytest.mark.long
async def test_the_hold_names_the_shard_whose_run_hangs(site):
    site.duration_s = lambda _, key: DAY if key == "1" else 0
    await site.start("a", schedule={"every": 60})
    await site.declare(2)
    await site.cluster.advance(380)
    (hold,) = [one for one in await site.cluster.operator().holds() if one.kind == "jobs_late"]
    assert "Job sync of shard 1 has run for 6 min" in hold.message
    assert hold.remedy.startswith("If that run hangs")
