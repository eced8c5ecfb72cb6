"""A key in the middleware's `always` option runs on one worker, without any request.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers.events` lists what the shards and handlers of all workers did.
`workers[NAME]` is the middleware's internal `Worker`.
"""

import asyncio
import enum

import pytest

from shard_coordinator import SqlStore
from shard_coordinator.asgi import ShardMiddleware
from shard_coordinator.executor.key_lists import follower
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


@pytest.fixture(autouse=True)
def frequent_reads(monkeypatch):
    monkeypatch.setattr(follower, "READ_EVERY_S", 0.2)


@pytest.mark.long
async def test_an_always_key_is_never_idle_and_moves_when_its_worker_stops(workers: WebWorkers):
    await workers.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 2})
    await workers.start("a", always=["cron"])
    await until(lambda: workers.events == ["shard started"])
    await workers.start("b", always=["cron"])
    epoch = workers["a"].executor.owned("cron").epoch

    # An ordinary shard ends after the idle TTL, while "cron" keeps its assignment.
    await workers.get_json("/k/ordinary", via="a")
    await workers.wait_for_event("shard stopped")
    assert (await workers.operator.shard(NAMESPACE, "cron")).epoch == epoch

    workers.events.clear()
    await workers.stop("a")
    await until(lambda: workers["b"].executor.owned("cron"))
    workers.events.remove("app shut down")  # the end of the lifespan of worker a
    assert workers.events == ["shard stopped", "shard started"]


@pytest.mark.long
async def test_an_enum_class_is_a_list_of_keys_and_not_a_function(workers: WebWorkers):
    await workers.start("a", always=enum.StrEnum("Jobs", ["cron"]))
    await until(lambda: workers["a"].executor.owned("cron"))


@pytest.mark.long
async def test_an_always_key_is_recreated_after_a_deletion_but_stays_parked(workers: WebWorkers):
    await workers.start("a", always=["cron"])
    await workers.wait_for_event("shard started")
    await workers.operator.retire_shard(NAMESPACE, "cron")
    await until(lambda: workers.events == ["shard started", "shard stopped", "shard started"])

    workers.events.clear()
    await workers.operator.drain_shard(NAMESPACE, "cron", reason="test")  # parks it
    await workers.wait_for_event("shard stopped")
    await asyncio.sleep(1)  # several rounds of creating the missing shards
    assert workers.events == ["shard stopped"]


@pytest.mark.long
@pytest.mark.parametrize("is_stored", [False, True], ids=["generator", "stored"])
async def test_the_keys_of_a_function_start_and_end_and_others_are_left_alone(
    workers: WebWorkers, is_stored, tmp_path, caplog
):
    def tenants():
        if not table:
            raise ConnectionError("the database is down")
        return table

    def running():
        return workers["a"].executor.running()

    table = ["t1", "t2"]
    options = {"state": SqlStore(f"sqlite:///{tmp_path}/db", default={})} if is_stored else {}
    await workers.start("a", always=tenants, owning_key="requested", **options)
    await until(lambda: running().keys() == {"t1", "t2", "requested"})
    epoch = running()["t2"]
    table = []
    await until(lambda: "the database is down" in caplog.text)
    table = ["t2", "t3"]
    await until(lambda: running().keys() == {"t2", "t3", "requested"})
    assert running()["t2"] == epoch


@pytest.mark.long
@pytest.mark.parametrize(
    ("rows", "problem"),
    [(None, "the keys could not be read: PermissionError: no access"), ([""], "skipped")],
)
async def test_the_check_names_a_problem_of_the_list_while_it_lasts(workers, rows, problem):
    def tenants():
        if rows is None:
            raise PermissionError("no access")
        return rows

    async def warnings():
        holds = await workers.operator.holds()
        return [hold for hold in holds if hold.kind == "executor_warning"]

    async def has_no_warning():
        return not await warnings()

    await workers.start("a", always=tenants)
    (hold,) = await until(warnings)
    assert problem in hold.message
    assert hold.needs_attention
    rows = ["t1"]
    await until(has_no_warning)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"always": "cron"}, r"such as \['cron'\]"),
        ({"always": [""]}, "1 to 256 bytes"),
        ({"always": list, "shard_count": 4}, "shard_count"),
        ({"always": ["cron"], "shard_count": 4}, "shard_count"),
    ],
)
def test_invalid_always_keys_are_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        ShardMiddleware(None, namespace="jobs", key="/k/{key}", **options)
