"""An application can reject a key, such as that of an unknown tenant, so that it gets no shard.

The middleware's `state` generator loads a shard before its `yield` and saves it afterwards. It
rejects a key by raising `Reject` or its framework's HTTP error.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request. `/k/KEY` responds with the "state" that the generator yielded. `workers.events`
is a list to which the test's generator and the application's shutdown append.
"""

import asyncio

import aiohttp
import django.http
import litestar.exceptions
import pytest
from fastapi import HTTPException

from shard_coordinator.admin.transfer.records import ShardRecord
from shard_coordinator.asgi import Reject
from shard_coordinator.asgi.rejection import as_rejection
from tests.asgi.workers import WebWorkers, executor_name
from tests.client.cluster import NAMESPACE
from tests.waiting import until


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
    await workers.operator.cordon_executor(NAMESPACE, executor_name("b"), reason="test")
    for response in await asyncio.gather(*(workers.get("/k/x", via=via) for _ in range(20))):
        assert (response.status, response.headers["X-Reason"]) == (404, "unknown")
        assert await response.json() == {"detail": "No such tenant"}
    with pytest.raises(aiohttp.WSServerHandshakeError, match="404"):
        await workers.open_websocket("/k/x/ws", via=via)

    # The shard ends by itself, and the rejection counts as neither a failed start nor poison.
    async def has_no_shards():
        return (await workers.operator.namespace(NAMESPACE)).shards == 0

    await until(has_no_shards)
    kinds = {event.kind for event in (await workers.operator.events(NAMESPACE)).events}
    assert "shards_ended" in kinds
    assert not {kind for kind in kinds if "fail" in kind or "park" in kind}

    # A later request is rejected in the same way.
    assert (await workers.get("/k/x", via=via)).status == 404

    # Once the tenant exists, the same key loads its state and keeps it until the worker stops.
    tenants.add("x")
    bodies = await asyncio.gather(*(workers.get_json("/k/x", via=via) for _ in range(5)))
    assert {body["state"] for body in bodies} == {"X"}
    # Give the shard time to end, as the rejected one did.
    await asyncio.sleep(1.5)
    assert saved == []  # unlike a rejected shard, it did not end when its requests stopped
    await workers.stop("a")
    assert saved == ["x"]


@pytest.mark.long
async def test_a_pinned_key_that_was_rejected_loads_its_state_once_and_saves_it(
    workers: WebWorkers,
):
    errors = [
        Reject(410),  # when the pin starts the shard
        Reject(410),  # on the first request
        RuntimeError("the database is down"),  # on the second request
    ]

    async def state(_shard):
        if errors:
            raise errors.pop(0)
        workers.events.append("loaded")
        yield
        workers.events.append("saved")

    await workers.start("a", state=state)
    # Importing the shard with a pin starts it without any request.
    await workers.operator.import_shards(NAMESPACE, [ShardRecord("x", pin=executor_name("a"))])
    # Each request for a rejected shard runs the generator again, until it yields.
    statuses = [(await workers.get("/k/x", via="a")).status for _ in range(4)]
    assert statuses == [410, 503, 200, 200]
    await workers.stop("a")
    assert workers.events == ["loaded", "saved", "app shut down"]


def test_only_the_http_errors_of_frameworks_are_rejections():
    class ApiClientError(Exception):
        """Looks like an HTTP error, but comes from a call that the application itself made."""

        status_code, detail, headers = 401, "our secret key has expired", None

    assert as_rejection(ApiClientError()) is None
    assert as_rejection(litestar.exceptions.NotFoundException("gone")).status == 404
    rejection = as_rejection(django.http.Http404("internal detail"))
    assert (rejection.status, rejection.detail) == (404, None)
    # A success status cannot be a rejection either.
    with pytest.raises(ValueError, match="300 to 599"):
        Reject(200)
