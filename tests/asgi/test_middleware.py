"""`ShardMiddleware` runs each request in the web worker that owns the key in its path, `/k/KEY`.

The `workers` fixture has a real node and starts uvicorn workers in this process. `pair` has started
workers "a" and "b" (executors "a-0" and "b-0"), and "a" owns the default key "x". `via` is the
worker that receives a request, so via "b" the request is forwarded over a *link* between them.

`events` records "shard started" and "shard stopped" of each shard's state, and what the routes in
`service.py` do: `/slow` records "slow request began", waits for `gate`, and records "slow request
ended".

`workers.get_json(path, via=via)` and `workers.get(path, via=via)` send a GET, by default for
`/k/x`. `workers.begin_handoff("x", to="b")` moves "x" to worker "b". A worker declares an *outage*
after `OUTAGE_S` without a current lease, and then fails requests instead of holding them.

`/k/KEY` describes the request as the application saw it. Its "state" is what the middleware's
`state` generator yielded for the shard, by default "state of KEY". `/digest` returns the SHA-256 of
the body, `/bytes` returns `count` blocks of 250 bytes, and `/fail` raises `Misdirected`; each
records its name. `/stream` endlessly sends "data: WORKER" and records "chunk". `/ws` echoes with
the prefix "WORKER:" and records the close code. `/loop` and `/thread` use `cpu_s` of CPU time, on
the event loop and in a thread.
"""

import asyncio
import hashlib
import random
import time

import aiohttp
import pytest

from shard_coordinator import Executor, Misdirected, shard_for
from shard_coordinator.asgi import exchange, worker
from shard_coordinator.asgi.identity import Credentials
from shard_coordinator.asgi.peers import PeerClient
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE, SHORT_LEASE_POLICY, InProcessCluster
from tests.waiting import until

pytestmark = pytest.mark.long
via_owner_and_via_other_worker = pytest.mark.parametrize("via", ["a", "b"])


@via_owner_and_via_other_worker
async def test_the_owner_sees_the_original_request(workers: WebWorkers, via):
    async def state(shard):
        yield f"state of {shard.key}"

    await workers.start("a", owning="x", state=state)
    await workers.start("b", state=state)
    headers = [
        ("x-tag", "1"),
        ("x-tag", "2"),
        ("x-forwarded-for", "192.0.2.7"),
        ("x-worker", "a-0"),
    ]
    assert await workers.get_json("/k/x?q=%26", via=via, headers=headers) == {
        "worker": "a",
        "shard": "x",
        "state": "state of x",
        "app": ["a", "a"],  # the owner's application and its lifespan state
        "client": "192.0.2.7",
        "url": workers.url("/k/x?q=%26", via=via),
        "tags": ["1", "2"],
    }
    # A path without a key is served where it arrives.
    assert await workers.get_json("/plain", via=via) == via
    assert (await workers.get_json("/k/caf%C3%A9%20%3F", via=via))["shard"] == "café ?"
    # Invalid keys: one character too long, and with a NUL.
    for key in ("x" * 257, "a%00b"):
        assert (await workers.get(f"/k/{key}", via=via)).status == 400


async def test_bodies_of_any_size_arrive_whole(workers: WebWorkers):
    await workers.start("a", owning="x")
    await workers.start("b")
    for size, options in [(0, {}), (9, {}), (9, {"expect100": True}), (10**6, {"chunked": True})]:
        body = random.randbytes(size)
        async with workers.http.post(
            workers.url("/k/x/digest", via="b"), data=body, **options
        ) as response:
            assert await response.json() == hashlib.sha256(body).hexdigest()
    async with workers.http.get(workers.url("/k/x/bytes?count=20001", via="b")) as response:
        assert await response.read() == bytes(range(250)) * 20001


async def test_a_stalled_client_pauses_only_its_own_stream(workers: WebWorkers):
    await workers.start("a", owning="x")
    await workers.start("b")
    activity = workers["a"].executor.owned("x").activity
    async with workers.http.get(workers.url("/k/x/stream?size=100000&pause_s=0", via="b")):
        # The client reads nothing. Wait until the endless stream produces no more chunks.
        chunks = -1
        while chunks != workers.events.count("chunk"):
            chunks = workers.events.count("chunk")
            assert chunks < 500  # 50 MB, more than the buffers on the way can hold
            await asyncio.sleep(0.2)
        assert await workers.who_serves("/k/x", via="b") == "a"
        assert activity.idle_s == 0  # the paused stream still uses the shard
    await until(lambda: activity.idle_s > 0)  # the disconnect reaches the owner


@via_owner_and_via_other_worker
async def test_a_request_that_reached_the_application_is_not_retried(
    workers: WebWorkers, via, caplog
):
    await workers.start("a", owning="x")
    await workers.start("b")
    # 421 and `Misdirected` normally mean a wrong owner, but here the application produces them.
    assert (await workers.get("/k/x/bytes?count=1&status=421", via=via)).status == 421
    assert (await workers.get("/k/x/fail", via=via)).status == 500
    assert workers.events == ["shard started", "bytes", "fail"]
    assert "raised by the application" in caplog.text


async def test_a_lost_link_gives_502_without_a_retry(workers: WebWorkers):
    await workers.start("a", owning="x")
    await workers.start("b")
    slow = asyncio.create_task(workers.get("/k/x/slow", via="b"))
    await until(lambda: "slow request began" in workers.events)
    # Close the link while it carries the request.
    (link,) = workers["b"].peers._links.values()
    await link.result()._socket.close()
    assert (await slow).status == 502
    assert await workers.who_serves("/k/x", via="b") == "a"
    assert workers.events == ["shard started", "slow request began"]


@via_owner_and_via_other_worker
async def test_a_handoff_finishes_requests_and_holds_new_ones(workers: WebWorkers, via):
    await workers.start("a", owning="x")
    await workers.start("b")
    slow = asyncio.create_task(workers.get_json("/k/x/slow", via=via))
    await until(lambda: "slow request began" in workers.events)
    await workers.begin_handoff("x", to="b")
    await until(lambda: not workers["a"].executor.owned("x"))
    bodies = [b"small", b"large" * 100_000]
    posts = asyncio.gather(
        *(workers.http.post(workers.url("/k/x/digest", via=via), data=b) for b in bodies)
    )
    await asyncio.sleep(0.4)  # the POSTs arrive while the slow request delays the handoff
    workers.slow_requests_may_end.set()
    assert await slow == "a"
    for body, response in zip(bodies, await posts, strict=True):
        assert await response.json() == hashlib.sha256(body).hexdigest()
    assert workers.events == [
        "shard started",
        "slow request began",
        "slow request ended",
        "shard stopped",
        "shard started",
        "digest",
        "digest",
    ]


@via_owner_and_via_other_worker
async def test_a_handoff_ends_streams_and_websockets(workers: WebWorkers, via, monkeypatch):
    await workers.start("a", owning="x")
    await workers.start("b")
    monkeypatch.setattr(exchange, "STREAM_GRACE_S", 0.1)
    async with (
        workers.http.get(workers.url("/k/x/stream", via=via)) as events,
        workers.http.get(workers.url("/k/x/stream?kind=text/csv", via=via)) as download,
        workers.http.ws_connect(workers.url("/k/x/ws", via=via), protocols=["chat"]) as socket,
    ):
        assert await events.content.readline() == b"data: a\n"
        await socket.send_str("é")
        assert (socket.protocol, await socket.receive_bytes()) == ("chat", "a:é".encode())
        await workers.begin_handoff("x", to="b")
        assert (await socket.receive()).data == 1012  # close code: service restart
        assert await events.read() == b"\n"  # the event stream ends cleanly
        with pytest.raises(aiohttp.ClientPayloadError):  # must not look complete
            await download.read()
    assert await workers.who_serves("/k/x", via=via) == "b"
    # The application saw the WebSocket close before its state stopped.
    assert workers.events[-3:] == ["WebSocket closed with 1012", "shard stopped", "shard started"]


async def test_a_clients_close_code_reaches_the_owner(workers: WebWorkers):
    await workers.start("a", owning="x")
    await workers.start("b")
    socket = await workers.http.ws_connect(workers.url("/k/x/ws", via="b"))
    await socket.close(code=4001)
    await until(lambda: "WebSocket closed with 4001" in workers.events)


async def test_a_request_that_never_ends_is_cancelled_before_the_stop(workers: WebWorkers):
    # `finish_timeout_s` is how long a shard's stop waits for requests in progress.
    await workers.start("a", finish_timeout_s=0.1)
    slow = asyncio.create_task(workers.get("/k/x/slow", via="a"))
    await until(lambda: "slow request began" in workers.events)
    await workers.operator.drain_shard(NAMESPACE, "x", reason="test")
    assert (await slow).status == 504
    await until(
        lambda: (
            workers.events
            == ["shard started", "slow request began", "slow request ended", "shard stopped"]
        )
    )


# `timeout_s` is how long a request may wait for an owner. At 600, a wait would hang the test.
async def test_a_parked_shard_gets_503_without_waiting(workers: WebWorkers):
    await workers.start("a", timeout_s=600)
    await workers.get_json("/k/x", via="a")
    await workers.operator.drain_shard(NAMESPACE, "x", reason="test")
    await until(lambda: "shard stopped" in workers.events)
    response = await workers.get("/k/x", via="a")
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
        await workers.http.ws_connect(workers.url("/k/x/ws", via="a"))


@via_owner_and_via_other_worker
async def test_a_shard_that_is_being_retired_is_created_again(workers: WebWorkers, via):
    await workers.start("a", owning="x")
    await workers.start("b")
    slow = asyncio.create_task(workers.get_json("/k/x/slow", via="a"))
    await until(lambda: "slow request began" in workers.events)
    await workers.operator.retire_shard(NAMESPACE, "x")
    await until(lambda: not workers["a"].executor.owned("x"))
    # The slow request delays the retirement for 0.3 s more, and the new request arrives meanwhile.
    asyncio.get_running_loop().call_later(0.3, workers.slow_requests_may_end.set)
    await asyncio.gather(slow, workers.get_json("/k/x", via=via))
    assert workers.events == [
        "shard started",
        "slow request began",
        "slow request ended",
        "shard stopped",
        "shard started",
    ]


async def test_an_outage_cancels_requests_and_then_gives_503_without_waiting(
    workers: WebWorkers, monkeypatch
):
    await workers.operator.change_policy(NAMESPACE, {"lease_ttl_s": 2.0})
    await workers.start("a", timeout_s=600)
    slow = asyncio.create_task(workers.get("/k/x/slow", via="a"))
    await until(lambda: "slow request began" in workers.events)
    monkeypatch.setattr(worker, "OUTAGE_S", 0.2)
    await workers.cluster.stop()
    assert (await slow).status == 504
    for path in ("/k/x", "/k/new", "/readyz"):
        response = await workers.get(path, via="a")
        assert (response.status, response.headers["Retry-After"]) == (503, "1")


@via_owner_and_via_other_worker
async def test_a_backlog_of_cpu_bound_requests_lets_other_tasks_run(workers: WebWorkers, via):
    await workers.start("a", owning="x")
    await workers.start("b")
    await asyncio.gather(*(workers.get_json("/k/x/loop?cpu_s=0.03", via=via) for _ in range(8)))
    # Each handler records "burn", and schedules "next iteration" on the event loop.
    assert workers.events[1:] == ["burn", "next iteration"] * 8


async def test_a_stalled_event_loop_is_not_an_outage(workers: WebWorkers, monkeypatch):
    await workers.start("a")
    monkeypatch.setattr(worker, "OUTAGE_S", 1.0)
    stalled = workers["a"]
    # Begin with a current lease, so that no earlier time counts toward an outage.
    await until(lambda: stalled._ticks_without_lease == 0)
    # Block the event loop for longer than OUTAGE_S, until the lease renewal is overdue.
    time.sleep(1.0)  # noqa: ASYNC251
    while stalled._is_connected:
        time.sleep(0.1)  # noqa: ASYNC251
    assert not stalled.is_in_outage


async def test_a_worker_started_during_an_outage_keeps_trying(
    workers: WebWorkers, monkeypatch, caplog
):
    await workers.cluster.stop()
    # The worker points at a node that has not started. Only paths without a key work.
    late_cluster = InProcessCluster(node_count=1)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "OUTAGE_S", 0.2)
        await workers.start(
            "a", endpoints=late_cluster.endpoints, join_timeout_s=0.5, timeout_s=600
        )
        statuses = [
            (await workers.get(path, via="a")).status for path in ("/plain", "/readyz", "/k/x")
        ]
    assert statuses == [200, 503, 503]
    await until(lambda: "join_failed" in caplog.text)
    # The node starts after a join has timed out. The fixture takes it over, to stop it later.
    await late_cluster.start()
    workers.cluster.nodes, workers.cluster.urls = late_cluster.nodes, late_cluster.urls
    await until(lambda: workers["a"].is_ready)
    assert (await workers.get("/readyz", via="a")).status == 200
    await workers.get_json("/k/x", via="a")


async def test_an_evicted_worker_stops_its_shards_and_joins_again(workers: WebWorkers):
    await workers.start("a", owning="x")
    await workers.start("b")
    evicted = workers["a"].executor
    await workers.operator.evict_executor(NAMESPACE, "a-0", reason="test")
    await until(lambda: workers["a"].executor is not evicted and workers["a"].is_ready)
    assert await workers.who_serves("/k/x", via="a") == await workers.who_serves("/k/x", via="b")
    assert workers.events[:3] == ["shard started", "shard stopped", "shard started"]
    assert not (await workers.operator.executor(NAMESPACE, "a-0")).evicted


async def test_a_superseded_worker_takes_another_name(workers: WebWorkers):
    await workers.start("a", owning="x")
    await workers.start("b")
    # Another executor joins under the name of worker "b". `id` serves as a callback without effect.
    async with Executor(
        workers.endpoints, namespace=NAMESPACE, name="b-0", on_start=id, on_stop=id
    ):
        await until(lambda: workers["b"].executor.name == "b-1")
        assert await workers.who_serves("/k/x", via="b") == "a"


async def test_two_executors_with_one_address_are_logged(workers: WebWorkers, caplog):
    options = {"namespace": NAMESPACE, "address": "web:8000", "on_start": id, "on_stop": id}
    async with Executor(workers.endpoints, name="a", **options):
        assert "executor_address_shared" not in caplog.text
        async with Executor(workers.endpoints, name="b", **options):
            assert "executor_address_shared" in caplog.text


async def test_a_link_between_workers_needs_the_registered_key_pair_on_both_sides(
    workers: WebWorkers,
):
    await workers.start("a", owning="x")
    await workers.start("b")
    address = (await workers.operator.executor(NAMESPACE, "a-0")).address
    assert address.startswith("wss://127.0.0.1:")
    # The server refuses a key that is not registered, under a known or an unknown executor name.
    unregistered = PeerClient(Credentials())
    for name in ("b-0", "c-0"):
        with pytest.raises(Misdirected, match="403"):
            await unregistered.link(address, name)
    await unregistered.close()
    # The client refuses a server with another key. An address is wss://HOST:PORT#FINGERPRINT, and
    # this one has the port of worker "a" but another fingerprint.
    reused_port = Credentials().address("127.0.0.1", address.partition("#")[0].rpartition(":")[2])
    with pytest.raises(Misdirected, match="FingerprintMismatch"):
        await workers["b"].peers.link(reused_port, "b-0")


async def test_a_fixed_namespace_with_a_key_function_and_a_plain_generator(workers: WebWorkers):
    def state(shard):
        yield int(shard.key)
        workers.events.append("shard stopped")

    policy = SHORT_LEASE_POLICY | {"lease_ttl_s": 10.0}
    await workers.operator.create_namespace("few", kind="fixed", shard_count=3, policy=policy)
    await workers.cluster.close_claim_window("few")
    options = {"namespace": "few", "shard_count": 3, "state": state}
    await workers.start("a", key=lambda request: int(request.headers["X-User"]), **options)
    # The key function's result, 42, is hashed to a shard. Without the header there is no key.
    assert (await workers.get_json("/k/x", via="a", headers={"x-user": "042"}))["state"] == int(
        shard_for("42", 3)
    )
    assert (await workers.get("/k/x", via="a")).status == 400
    await workers.stop("a")
    # All three shards stop before the application's own lifespan ends.
    assert workers.events == ["shard stopped", "shard stopped", "shard stopped", "app shut down"]


async def test_a_server_without_a_lifespan_joins_at_the_first_request(workers: WebWorkers):
    await workers.start("a", lifespan="off", state=None)
    await asyncio.gather(workers.get_json("/k/x", via="a"), workers.get_json("/k/x", via="a"))
    assert len(await workers.operator.executors(NAMESPACE)) == 1


@pytest.mark.parametrize("route", ["loop", "thread"])
async def test_cpu_is_charged_to_the_shard_that_used_it(workers: WebWorkers, route):
    await workers.start("a")

    async def has_measured():
        await workers.get_json(f"/k/hot/{route}?cpu_s=0.05", via="a")
        await workers.get_json(f"/k/cold/{route}?cpu_s=0", via="a")
        hot, cold = [(await workers.operator.shard(NAMESPACE, key)).load for key in ("hot", "cold")]
        return hot and cold and hot > 3 * cold

    await until(has_measured)
