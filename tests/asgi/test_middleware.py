"""`ShardMiddleware` runs each request in the web worker that owns the key in its path, `/k/KEY`.

The `fleet` fixture has a real node and starts uvicorn workers in this process. `pair` has started
workers "a" and "b" (executors "a-0" and "b-0"), and "a" owns the default key "x". `via` is the
worker that receives a request, so via "b" the request is forwarded over a *link* between them.

`events` records "start" and "stop" of each shard's state, and what the routes in `service.py` do:
`/slow` records "begun", waits for `gate`, and records "ended".

`pair.json(via, path)` and `pair.get(via, path)` send a GET, by default for `/k/x`. `pair.move("b")`
moves "x" to worker "b". A worker declares an *outage* after `OUTAGE_S` without a current lease, and
then fails requests instead of holding them.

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
from tests.client.cluster import NAMESPACE, SHORT_LEASE_POLICY, InProcessCluster
from tests.waiting import until

pytestmark = pytest.mark.long
via_owner_and_via_other_worker = pytest.mark.parametrize("via", ["a", "b"])


@via_owner_and_via_other_worker
async def test_the_owner_sees_the_original_request(pair, via):
    headers = [
        ("x-tag", "1"),
        ("x-tag", "2"),
        ("x-forwarded-for", "192.0.2.7"),
        ("x-worker", "a-0"),
    ]
    assert await pair.json(via, "/k/x?q=%26", headers=headers) == {
        "worker": "a",
        "shard": "x",
        "state": "state of x",
        "app": ["a", "a"],  # the owner's application and its lifespan state
        "client": "192.0.2.7",
        "url": pair.url(via, "/k/x?q=%26"),
        "tags": ["1", "2"],
    }
    # A path without a key is served where it arrives.
    assert await pair.json(via, "/plain") == via
    assert (await pair.json(via, "/k/caf%C3%A9%20%3F"))["shard"] == "café ?"
    # Invalid keys: one character too long, and with a NUL.
    for key in ("x" * 257, "a%00b"):
        assert (await pair.get(via, f"/k/{key}")).status == 400


async def test_bodies_of_any_size_arrive_whole(pair):
    for size, options in [(0, {}), (9, {}), (9, {"expect100": True}), (10**6, {"chunked": True})]:
        body = random.randbytes(size)
        async with pair.http.post(pair.url("b", "/k/x/digest"), data=body, **options) as response:
            assert await response.json() == hashlib.sha256(body).hexdigest()
    async with pair.http.get(pair.url("b", "/k/x/bytes?count=20001")) as response:
        assert await response.read() == bytes(range(250)) * 20001


async def test_a_stalled_client_pauses_only_its_own_stream(pair):
    activity = pair.worker("a").executor.owned("x").activity
    async with pair.http.get(pair.url("b", "/k/x/stream?size=100000&pause_s=0")):
        # The client reads nothing. Wait until the endless stream produces no more chunks.
        chunks = -1
        while chunks != pair.events.count("chunk"):
            chunks = pair.events.count("chunk")
            assert chunks < 500  # 50 MB, more than the buffers on the way can hold
            await asyncio.sleep(0.2)
        assert (await pair.json("b"))["worker"] == "a"
        assert activity.idle_s == 0  # the paused stream still uses the shard
    await until(lambda: activity.idle_s > 0)  # the disconnect reaches the owner


@via_owner_and_via_other_worker
async def test_a_request_that_reached_the_application_is_not_retried(pair, via, caplog):
    # 421 and `Misdirected` normally mean a wrong owner, but here the application produces them.
    assert (await pair.get(via, "/k/x/bytes?count=1&status=421")).status == 421
    assert (await pair.get(via, "/k/x/fail")).status == 500
    assert pair.events == ["start", "bytes", "fail"]
    assert "raised by the application" in caplog.text


async def test_a_lost_link_gives_502_without_a_retry(pair):
    slow = asyncio.create_task(pair.get("b", "/k/x/slow"))
    await until(lambda: "begun" in pair.events)
    # Close the link while it carries the request.
    (link,) = pair.worker("b").peers._links.values()
    await link.result()._socket.close()
    assert (await slow).status == 502
    assert (await pair.json("b"))["worker"] == "a"
    assert pair.events == ["start", "begun"]


@via_owner_and_via_other_worker
async def test_a_handoff_finishes_requests_and_holds_new_ones(pair, via):
    slow = asyncio.create_task(pair.json(via, "/k/x/slow"))
    await until(lambda: "begun" in pair.events)
    await pair.move("b")
    await until(lambda: not pair.worker("a").executor.owned("x"))
    bodies = [b"small", b"large" * 100_000]
    posts = asyncio.gather(*(pair.http.post(pair.url(via, "/k/x/digest"), data=b) for b in bodies))
    await asyncio.sleep(0.4)  # the POSTs arrive while the slow request delays the handoff
    pair.gate.set()
    assert await slow == "a"
    for body, response in zip(bodies, await posts, strict=True):
        assert await response.json() == hashlib.sha256(body).hexdigest()
    assert pair.events == ["start", "begun", "ended", "stop", "start", "digest", "digest"]


@via_owner_and_via_other_worker
async def test_a_handoff_ends_streams_and_websockets(pair, via, monkeypatch):
    monkeypatch.setattr(exchange, "STREAM_GRACE_S", 0.1)
    async with (
        pair.http.get(pair.url(via, "/k/x/stream")) as events,
        pair.http.get(pair.url(via, "/k/x/stream?kind=text/csv")) as download,
        pair.http.ws_connect(pair.url(via, "/k/x/ws"), protocols=["chat"]) as socket,
    ):
        assert await events.content.readline() == b"data: a\n"
        await socket.send_str("é")
        assert (socket.protocol, await socket.receive_bytes()) == ("chat", "a:é".encode())
        await pair.move("b")
        assert (await socket.receive()).data == 1012  # close code: service restart
        assert await events.read() == b"\n"  # the event stream ends cleanly
        with pytest.raises(aiohttp.ClientPayloadError):  # must not look complete
            await download.read()
    assert (await pair.json(via))["worker"] == "b"
    # The application saw the WebSocket close before its state stopped.
    assert pair.events[-3:] == [1012, "stop", "start"]


async def test_a_clients_close_code_reaches_the_owner(pair):
    socket = await pair.http.ws_connect(pair.url("b", "/k/x/ws"))
    await socket.close(code=4001)
    await until(lambda: 4001 in pair.events)


async def test_a_request_that_never_ends_is_cancelled_before_the_stop(fleet):
    # `finish_timeout_s` is how long a shard's stop waits for requests in progress.
    await fleet.start("a", finish_timeout_s=0.1)
    slow = asyncio.create_task(fleet.get("a", "/k/x/slow"))
    await until(lambda: "begun" in fleet.events)
    await fleet.operator.drain_shard(NAMESPACE, "x", reason="test")
    assert (await slow).status == 504
    await until(lambda: fleet.events == ["start", "begun", "ended", "stop"])


# `timeout_s` is how long a request may wait for an owner. At 600, a wait would hang the test.
async def test_a_parked_shard_gets_503_without_waiting(fleet):
    await fleet.start("a", timeout_s=600)
    await fleet.json("a")
    await fleet.operator.drain_shard(NAMESPACE, "x", reason="test")
    await until(lambda: "stop" in fleet.events)
    response = await fleet.get("a")
    assert (response.status, response.headers["Retry-After"]) == (503, "1")
    with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
        await fleet.http.ws_connect(fleet.url("a", "/k/x/ws"))


@via_owner_and_via_other_worker
async def test_a_shard_that_is_being_retired_is_created_again(pair, via):
    slow = asyncio.create_task(pair.json("a", "/k/x/slow"))
    await until(lambda: "begun" in pair.events)
    await pair.operator.retire_shard(NAMESPACE, "x")
    await until(lambda: not pair.worker("a").executor.owned("x"))
    # The slow request delays the retirement for 0.3 s more, and the new request arrives meanwhile.
    asyncio.get_running_loop().call_later(0.3, pair.gate.set)
    await asyncio.gather(slow, pair.json(via))
    assert pair.events == ["start", "begun", "ended", "stop", "start"]


async def test_an_outage_cancels_requests_and_then_gives_503_without_waiting(fleet, monkeypatch):
    await fleet.operator.change_policy(NAMESPACE, {"lease_ttl_s": 2.0})
    await fleet.start("a", timeout_s=600)
    slow = asyncio.create_task(fleet.get("a", "/k/x/slow"))
    await until(lambda: "begun" in fleet.events)
    monkeypatch.setattr(worker, "OUTAGE_S", 0.2)
    await fleet.cluster.stop()
    assert (await slow).status == 504
    for path in ("/k/x", "/k/new", "/readyz"):
        response = await fleet.get("a", path)
        assert (response.status, response.headers["Retry-After"]) == (503, "1")


@via_owner_and_via_other_worker
async def test_a_backlog_of_cpu_bound_requests_lets_other_tasks_run(pair, via):
    await asyncio.gather(*(pair.json(via, "/k/x/loop?cpu_s=0.03") for _ in range(8)))
    # Each handler records "burn", and schedules "next iteration" on the event loop.
    assert pair.events[1:] == ["burn", "next iteration"] * 8


async def test_a_stalled_event_loop_is_not_an_outage(fleet, monkeypatch):
    await fleet.start("a")
    monkeypatch.setattr(worker, "OUTAGE_S", 1.0)
    stalled = fleet.worker("a")
    # Begin with a current lease, so that no earlier time counts toward an outage.
    await until(lambda: stalled._ticks_without_lease == 0)
    # Block the event loop for longer than OUTAGE_S, until the lease renewal is overdue.
    time.sleep(1.0)  # noqa: ASYNC251
    while stalled._is_connected:
        time.sleep(0.1)  # noqa: ASYNC251
    assert not stalled.is_in_outage


async def test_a_worker_started_during_an_outage_keeps_trying(fleet, monkeypatch, caplog):
    await fleet.cluster.stop()
    # The worker points at a node that has not started. Only paths without a key work.
    late_cluster = InProcessCluster(node_count=1)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "OUTAGE_S", 0.2)
        await fleet.start("a", endpoints=late_cluster.endpoints, join_timeout_s=0.5, timeout_s=600)
        statuses = [(await fleet.get("a", path)).status for path in ("/plain", "/readyz", "/k/x")]
    assert statuses == [200, 503, 503]
    await until(lambda: "join_failed" in caplog.text)
    # The node starts after a join has timed out. The fixture takes it over, to stop it later.
    await late_cluster.start()
    fleet.cluster.nodes, fleet.cluster.urls = late_cluster.nodes, late_cluster.urls
    await until(lambda: fleet.worker("a").is_ready)
    assert (await fleet.get("a", "/readyz")).status == 200
    await fleet.json("a")


async def test_an_evicted_worker_stops_its_shards_and_joins_again(pair):
    evicted = pair.worker("a").executor
    await pair.operator.evict_executor(NAMESPACE, "a-0", reason="test")
    await until(lambda: pair.worker("a").executor is not evicted and pair.worker("a").is_ready)
    assert (await pair.json("a"))["worker"] == (await pair.json("b"))["worker"]
    assert pair.events[:3] == ["start", "stop", "start"]
    assert not (await pair.operator.executor(NAMESPACE, "a-0")).evicted


async def test_a_superseded_worker_takes_another_name(pair):
    # Another executor joins under the name of worker "b". `id` serves as a callback without effect.
    async with Executor(pair.endpoints, namespace=NAMESPACE, name="b-0", on_start=id, on_stop=id):
        await until(lambda: pair.worker("b").executor.name == "b-1")
        assert (await pair.json("b"))["worker"] == "a"


async def test_two_executors_with_one_address_are_logged(fleet, caplog):
    options = {"namespace": NAMESPACE, "address": "web:8000", "on_start": id, "on_stop": id}
    async with Executor(fleet.endpoints, name="a", **options):
        assert "executor_address_shared" not in caplog.text
        async with Executor(fleet.endpoints, name="b", **options):
            assert "executor_address_shared" in caplog.text


async def test_a_link_between_workers_needs_the_registered_key_pair_on_both_sides(pair):
    address = (await pair.operator.executor(NAMESPACE, "a-0")).address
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
        await pair.worker("b").peers.link(reused_port, "b-0")


async def test_a_fixed_namespace_with_a_key_function_and_a_plain_generator(fleet):
    def state(shard):
        yield int(shard.key)
        fleet.events.append("stop")

    policy = SHORT_LEASE_POLICY | {"lease_ttl_s": 10.0}
    await fleet.operator.create_namespace("few", kind="fixed", shard_count=3, policy=policy)
    await fleet.cluster.close_claim_window("few")
    options = {"namespace": "few", "shard_count": 3, "state": state}
    await fleet.start("a", key=lambda request: int(request.headers["X-User"]), **options)
    # The key function's result, 42, is hashed to a shard. Without the header there is no key.
    assert (await fleet.json("a", headers={"x-user": "042"}))["state"] == int(shard_for("42", 3))
    assert (await fleet.get("a")).status == 400
    await fleet.stop("a")
    # All three shards stop before the application's own lifespan ends.
    assert fleet.events == ["stop", "stop", "stop", "shutdown"]


async def test_a_server_without_a_lifespan_joins_at_the_first_request(fleet):
    await fleet.start("a", lifespan="off", state=None)
    await asyncio.gather(fleet.json("a"), fleet.json("a"))
    assert len(await fleet.operator.executors(NAMESPACE)) == 1


@pytest.mark.parametrize("route", ["loop", "thread"])
async def test_cpu_is_charged_to_the_shard_that_used_it(fleet, route):
    await fleet.start("a")

    async def has_measured():
        await fleet.json("a", f"/k/hot/{route}?cpu_s=0.05")
        await fleet.json("a", f"/k/cold/{route}?cpu_s=0")
        hot, cold = [(await fleet.operator.shard(NAMESPACE, key)).load for key in ("hot", "cold")]
        return hot and cold and hot > 3 * cold

    await until(has_measured)
