"""Two features of the ASGI middleware: `always` keys and rejected keys.

A key in `always` runs on one worker without any request. The application's `state` generator loads
a shard before its `yield` and saves it afterwards; it rejects a key by raising `Reject` or its
framework's HTTP error. `workers` runs real workers, whose requests use the key "x" by default.
`workers.events` records each shard's "shard started" and "shard stopped" and each application's
"app shut down".

`workers.start("a", ...)` starts a worker with these middleware options, which joins as the executor
"a-0". `workers.get("/k/x", via=worker)` sends it a request and returns the response, and
`workers.json` returns the body, whose "state" is the value that the generator yielded.
`workers.operator` is a client of the coordinator.
"""

import asyncio

import aiohttp
import django.http
import litestar.exceptions
import pytest
from fastapi import HTTPException

from shard_coordinator.asgi import Reject, ShardMiddleware
from shard_coordinator.asgi.rejection import as_rejection
from shard_coordinator.transfer.records import ShardRecord
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE
from tests.waiting import until


async def shard_keys(workers: WebWorkers):
    return [shard.key async for shard in workers.operator.shards(NAMESPACE)]


@pytest.mark.long
async def test_an_always_key_runs_on_one_worker_despite_idleness_deletion_and_a_worker_stop(
    workers: WebWorkers,
):
    await workers.operator.change_policy(NAMESPACE, {"idle_shard_ttl_s": 2})
    await workers.start("a", always=["cron"])
    await until(lambda: workers.events == ["shard started"])
    await workers.start("b", always=["cron"])
    epoch = workers["a"].executor.owned("cron").epoch
    # An ordinary shard ends after the idle TTL, while "cron" keeps its assignment.
    await workers.get_json("/k/idle", via="a")
    await until(lambda: "shard stopped" in workers.events)
    assert (await workers.operator.shard(NAMESPACE, "cron")).epoch == epoch

    # It moves when its worker stops.
    workers.events.clear()
    await workers.stop("a")
    await until(lambda: workers["b"].executor.owned("cron"))
    assert [event for event in workers.events if event != "app shut down"] == [
        "shard stopped",
        "shard started",
    ]

    # It is recreated after a deletion, but stays stopped once it is parked.
    workers.events.clear()
    await workers.operator.retire_shard(NAMESPACE, "cron")
    await until(lambda: workers.events == ["shard stopped", "shard started"])
    await workers.operator.drain_shard(NAMESPACE, "cron", reason="test")
    await until(lambda: workers.events == ["shard stopped", "shard started", "shard stopped"])
    await asyncio.sleep(1)
    assert workers.events == ["shard stopped", "shard started", "shard stopped"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"always": "cron"}, r"such as \['cron'\]"),
        ({"always": [""]}, "1 to 256 bytes"),
        ({"always": ["cron"], "shard_count": 4}, "shard_count"),
    ],
)
def test_invalid_always_keys_are_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        ShardMiddleware(None, namespace="jobs", key="/k/{key}", **options)


@pytest.mark.long
@pytest.mark.parametrize("via", ["a", "b"])
async def test_a_rejected_key_leaves_no_shard_and_is_served_once_its_tenant_exists(
    workers: WebWorkers, via
):
    tenants, saved = set(), []

    def state(shard):
        if shard.key not in tenants:
            raise HTTPException(404, "No such tenant", headers={"X-Reason": "unknown"})
        yield shard.key.upper()
        saved.append(shard.key)

    for name in "ab":
        await workers.start(name, state=state)
    # Worker a gets the shard, so requests via b are forwarded.
    await workers.operator.cordon_executor(NAMESPACE, "b-0", reason="test")
    for response in await asyncio.gather(*(workers.get("/k/x", via=via) for _ in range(20))):
        assert (response.status, response.headers["X-Reason"]) == (404, "unknown")
        assert await response.json() == {"detail": "No such tenant"}
    with pytest.raises(aiohttp.WSServerHandshakeError, match="404"):
        await workers.http.ws_connect(workers.url("/k/x/ws", via=via))

    # The shard ends by itself, and the rejection counts as neither a failed start nor poison.
    async def is_empty():
        return not await shard_keys(workers)

    await until(is_empty)
    kinds = {event.kind for event in (await workers.operator.events(NAMESPACE)).events}
    assert "shards_ended" in kinds
    assert not {kind for kind in kinds if "fail" in kind or "park" in kind}

    assert (await workers.get("/k/x", via=via)).status == 404

    # Once the tenant exists, the same key loads its state and keeps it until the worker stops.
    tenants.add("x")
    states = await asyncio.gather(*(workers.get_json("/k/x", via=via) for _ in range(5)))
    assert {state["state"] for state in states} == {"X"}
    await asyncio.sleep(1.5)
    assert saved == []  # unlike a rejected shard, it did not end when its requests stopped
    await workers.stop("a")
    assert saved == ["x"]


@pytest.mark.long
async def test_a_pinned_key_that_was_rejected_loads_its_state_once_and_saves_it(
    workers: WebWorkers,
):
    # One outcome per attempt to load. The pin starts the shard, which uses up the first one; each
    # of the next three requests tries again, and the fourth finds the state loaded.
    outcomes = [Reject(410), Reject(410), RuntimeError("the database is down"), None]

    async def state(_shard):
        if (error := outcomes.pop(0)) is not None:
            raise error
        yield "loaded"
        workers.events.append("saved")

    await workers.start("a", state=state)
    await workers.operator.import_shards(NAMESPACE, [ShardRecord("x", pin="a-0")])
    assert [(await workers.get("/k/x", via="a")).status for _ in range(4)] == [410, 503, 200, 200]
    await workers.stop("a")
    assert workers.events == ["saved", "app shut down"]


def test_only_the_http_errors_of_frameworks_are_rejections():
    class ApiClientError(Exception):
        """Looks like an HTTP error, but comes from a call that the application itself made."""

        status_code, detail, headers = 401, "our secret key has expired", None

    assert as_rejection(ApiClientError()) is None
    assert as_rejection(litestar.exceptions.NotFoundException("gone")).status == 404
    rejection = as_rejection(django.http.Http404("internal detail"))
    assert (rejection.status, rejection.detail) == (404, None)
    with pytest.raises(ValueError, match="300 to 599"):
        Reject(200)
