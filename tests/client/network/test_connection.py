"""`Connection`, the kit's HTTP client: choice of node, retries, timeouts and error types.

`send` retries until its timeout, and `once` makes one attempt. `calls` builds the requests.

`scripted_server(...)` starts a real server that gives the listed responses in order and repeats the
last. `ok` is a success, in which `X_Leader=` sets the header that names the leader. `problem` is an
API error, in which `retry_after=` sets the Retry-After header, and `retry_after_s=` the body's
field with the same meaning.
"""

import asyncio

import pytest
from aiohttp import web

from shard_coordinator import errors
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection
from shard_coordinator.network.discovery import cluster_hash
from shard_coordinator.network.transport import Response, TransportFailed
from tests.client.scripted import never_respond, ok, problem, scripted_server
from tests.client.transports import FirstEndpointRng, url_without_server
from tests.clock import idle_time

NAMESPACES = {"namespaces": [{"namespace": "jobs"}]}
READ = calls.namespaces()
WRITE = calls.delete_namespace("jobs", force=False)


class SkippedDelays:
    """Records the delays between retries, and advances a clock instead of sleeping."""

    def __init__(self):
        self.seconds = []

    def now(self):
        return asyncio.get_running_loop().time() + sum(self.seconds)

    async def sleep(self, seconds):
        self.seconds.append(seconds)
        await asyncio.sleep(0)


def connect(*urls, delays=None, **options):
    """Return a connection that starts at the first URL and does not wait between retries."""
    delays = delays or SkippedDelays()
    return Connection(
        list(urls),
        token="secret",
        rng=FirstEndpointRng(7),  # the seed of the retries' jitter
        sleep=delays.sleep,
        monotonic=delays.now,
        **options,
    )


async def test_a_response_is_decoded_and_unknown_fields_are_ignored():
    body = {"namespaces": [{"namespace": "jobs", "invented": 1}], "more": True}
    async with scripted_server(ok(body)) as node, connect(node.url) as connection:
        result = await connection.send(READ, timeout_s=5)
    assert [view.namespace for view in result.namespaces] == ["jobs"]
    assert node.received_headers("Authorization") == ["Bearer secret"]


async def test_a_dead_node_is_replaced_by_a_live_one_permanently():
    async with scripted_server(ok(NAMESPACES)) as node:
        delays = SkippedDelays()
        async with connect(url_without_server(), node.url, delays=delays) as connection:
            await connection.send(READ, timeout_s=5)
            await connection.send(READ, timeout_s=5)
    # Only the first request needed a retry, and it switched nodes almost at once.
    assert len(delays.seconds) == 1
    assert delays.seconds[0] <= 0.05


async def test_writes_go_directly_to_the_known_leader():
    async with (
        scripted_server(ok({}, X_Cluster_Hash=cluster_hash("c"))) as leader,
        scripted_server(ok(NAMESPACES, X_Leader=leader.url, X_Cluster_Id="c")) as follower,
        connect(follower.url) as connection,
    ):
        await connection.send(calls.cluster(), timeout_s=5)
        await connection.send(WRITE, timeout_s=5)
    # The GET is a probe, which checks an advertised address before its first use.
    assert [request.method for request in leader.requests] == ["GET", "DELETE"]
    assert [request.method for request in follower.requests] == ["GET"]


async def test_a_dead_leader_is_forgotten_although_followers_still_name_it():
    dead = url_without_server()
    async with (
        scripted_server(ok(NAMESPACES, X_Leader=dead)) as follower,
        connect(follower.url) as connection,
    ):
        await connection.send(calls.cluster(), timeout_s=5)
        assert connection.leader == dead
        await connection.send(WRITE, timeout_s=5)
        assert connection.leader is None


@pytest.mark.parametrize(
    ("status", "reason"),
    [(503, "no_leader"), (503, "recovering"), (429, "rate_limited"), (504, "outcome_unknown")],
)
async def test_transient_errors_are_retried_with_the_same_idempotency_key(status, reason):
    async with (
        scripted_server(problem(status, reason), problem(status, reason), ok({})) as node,
        connect(node.url) as connection,
    ):
        await connection.send(WRITE, timeout_s=30)
    keys = node.received_headers("Idempotency-Key")
    assert len(keys) == 3
    assert len(set(keys)) == 1
    assert keys[0]


async def test_each_write_has_its_own_idempotency_key_and_reads_have_none():
    async with scripted_server(ok({})) as node, connect(node.url) as connection:
        await connection.send(WRITE, timeout_s=5)
        await connection.send(WRITE, timeout_s=5)
        await connection.send(READ, timeout_s=5)
    first, second, third = node.received_headers("Idempotency-Key")
    assert first != second
    assert third is None


@pytest.mark.parametrize(
    ("status", "reason", "error_class"),
    [
        (401, "unauthenticated", errors.Unauthenticated),
        (403, "forbidden", errors.Forbidden),
        (404, "namespace_not_found", errors.NotFound),
        (409, "namespace_not_empty", errors.Conflict),
        (409, "shard_parked", errors.ShardParked),
        (409, "reason_of_a_later_release", errors.Conflict),
        (412, "precondition_failed", errors.PreconditionFailed),
        (413, "too_large", errors.Invalid),
        (422, "invalid", errors.Invalid),
        (429, "quota_exceeded", errors.RateLimited),
        (500, "internal", errors.Unavailable),
    ],
)
async def test_a_rejection_raises_immediately_with_its_details(status, reason, error_class):
    field_errors = [{"path": "a.b", "message": "no"}]
    rejection = problem(status, reason, detail="why", request_id="r-7", errors=field_errors)
    async with scripted_server(rejection) as node, connect(node.url) as connection:
        with pytest.raises(error_class) as raised:
            await connection.send(WRITE, timeout_s=30)
    error = raised.value
    assert type(error) is error_class
    assert (error.reason, error.status, error.request_id) == (reason, status, "r-7")
    assert error.detail == "why"
    assert error.errors == (("a.b", "no"),)
    assert "a.b: no" in str(error)
    assert len(node.requests) == 1


async def test_a_closed_incarnation_is_raised_with_its_cause():
    async with (
        scripted_server(problem(409, "incarnation_closed", cause="superseded")) as node,
        connect(node.url) as connection,
    ):
        with pytest.raises(errors.IncarnationClosed) as closed:
            await connection.once(READ, timeout_s=5)
    assert closed.value.cause == "superseded"


async def test_retry_after_is_honoured():
    async with scripted_server(problem(503, "no_leader", retry_after="3"), ok(NAMESPACES)) as node:
        delays = SkippedDelays()
        async with connect(node.url, delays=delays) as connection:
            await connection.send(READ, timeout_s=30)
    assert 3.0 <= delays.seconds[0] <= 4.5  # up to 50 % jitter


async def test_a_retry_after_beyond_the_deadline_ends_the_retries():
    async with (
        scripted_server(problem(503, "no_leader", retry_after_s=60)) as node,
        connect(node.url) as connection,
    ):
        with pytest.raises(errors.NoLeader):
            await connection.send(READ, timeout_s=5)
    assert len(node.requests) == 1


@pytest.mark.parametrize(
    ("call", "was_sent", "error"),
    [
        (READ, False, errors.NoLeader),
        (WRITE, False, errors.NoLeader),
        (WRITE, True, errors.OutcomeUnknown),
    ],
)
async def test_stopped_nodes_do_not_hide_that_a_running_one_has_no_leader(call, was_sent, error):
    responses = [Response(503, {}, b'{"reason": "no_leader"}')]

    class RespondOnce:
        async def request(self, *_, **__):
            if responses:
                return responses.pop()
            raise TransportFailed("connection failed", was_sent=was_sent)

    with pytest.raises(error):
        await connect("http://nowhere", transport=RespondOnce()).send(call, timeout_s=10)


async def test_retries_end_at_the_deadline_with_the_last_error():
    async with scripted_server(problem(503, "shard_unassigned")) as node:
        delays = SkippedDelays()
        async with connect(node.url, delays=delays) as connection:
            with pytest.raises(errors.Unassigned):
                await connection.send(calls.owner("jobs", "a"), timeout_s=2)
    assert 2 <= len(node.requests) <= 11  # one attempt, and a budget of 10 retries
    assert sum(delays.seconds) < 2


@pytest.mark.parametrize(
    ("left_s", "error", "request_count"),
    [
        (-1.0, errors.NoLeader, 1),  # aiohttp would take the remaining 0 s for "no timeout"
        (0.004, errors.NoLeader, 2),
        (3.0, errors.TimedOut, 2),
    ],
)
async def test_a_late_retry_does_not_hide_the_error_before_it(left_s, error, request_count):
    """The first request is refused. The retry starts `left_s` before the deadline, and hangs."""
    now, timeouts_s = 0.0, []

    class RefuseThenHang:
        async def request(self, *_, timeout_s, **__):
            timeouts_s.append(timeout_s)
            if len(timeouts_s) == 1:
                return Response(503, {}, b'{"reason": "no_leader"}')
            nonlocal now
            now += timeout_s
            raise TransportFailed("no response", was_sent=True, has_timed_out=True)

    async def sleep(_seconds):
        nonlocal now
        now = 4.0 - left_s

    connection = Connection(
        "http://nowhere", transport=RefuseThenHang(), sleep=sleep, monotonic=lambda: now
    )
    with pytest.raises(error):
        await connection.send(READ, timeout_s=4.0)
    assert len(timeouts_s) == request_count


async def test_the_retry_budget_limits_retries_during_an_outage():
    delays = SkippedDelays()
    async with connect(url_without_server(), delays=delays) as connection:
        for _ in range(30):
            with idle_time(), pytest.raises(errors.Unreachable):
                await connection.send(READ, timeout_s=1)
    # The budget allows 10 retries, plus one per five requests and one per two seconds. The 30
    # requests take at most 30 s, which makes about 31 retries.
    retry_count = len(delays.seconds)
    assert retry_count < 40


async def test_a_refused_connection_raises_unreachable():
    async with connect(url_without_server()) as connection:
        with pytest.raises(errors.Unreachable) as raised:
            await connection.once(READ, timeout_s=2)
    assert raised.value.status is None


async def test_a_hung_node_is_abandoned_after_one_attempt_timeout():
    async with (
        scripted_server(never_respond) as slow,
        scripted_server(ok(NAMESPACES)) as node,
        connect(slow.url, node.url, attempt_timeout_s=0.2) as connection,
    ):
        await connection.send(READ, timeout_s=10)
    assert len(slow.requests) == 1


@pytest.mark.parametrize("call", [READ, WRITE], ids=["read", "write"])
@pytest.mark.parametrize("timeout_s", [0.5, 4.9])
async def test_after_a_short_timeout_another_node_is_asked_and_may_name_the_same_leader(
    call, timeout_s
):
    delays, frozen = SkippedDelays(), set()

    class Nodes:
        async def request(self, _method, url, *, timeout_s, **_):
            if url.startswith(tuple(frozen)):
                await delays.sleep(timeout_s)
                raise TransportFailed("no response", was_sent=True, has_timed_out=True)
            return Response(200, {"x-leader": "http://n1"}, b'{"namespaces": []}')

    connection = connect("http://n1", "http://n2", delays=delays, transport=Nodes())
    await connection.send(call, timeout_s=timeout_s)
    frozen.add("http://n1")
    with pytest.raises(errors.Unavailable):
        await connection.send(call, timeout_s=timeout_s)
    await connection.send(call, timeout_s=timeout_s)
    assert connection.leader == "http://n1"


@pytest.mark.parametrize(("stays_cut_off", "last_node"), [(True, "n2"), (False, "n1")])
async def test_after_a_short_timeout_writes_return_to_the_leader_only_if_it_responds(
    stays_cut_off, last_node
):
    delays, cut_off, served = SkippedDelays(), set(), []
    headers = {
        "x-leader": "http://n1",
        "x-members": "http://n1, http://n2",
        "x-cluster-id": "ours",
        "x-cluster-hash": cluster_hash("ours"),
    }

    class Nodes:
        async def request(self, _method, url, *, timeout_s, **_):
            if url.startswith(tuple(cut_off)):
                await delays.sleep(timeout_s)
                raise TransportFailed("no response", was_sent=True, has_timed_out=True)
            served.append(url)
            return Response(200, headers, b'{"namespaces": []}')

    connection = connect("http://n1", "http://n2", delays=delays, transport=Nodes())
    await connection.send(WRITE, timeout_s=0.5)
    cut_off.add("http://n1")
    with pytest.raises(errors.Unavailable):
        await connection.send(WRITE, timeout_s=0.5)
    if not stays_cut_off:
        cut_off.clear()
    for _ in range(4):
        await connection.send(WRITE, timeout_s=0.5)
    assert served[-1].startswith(f"http://{last_node}/v1/")


async def test_a_write_with_a_lost_response_has_an_unknown_outcome():
    async with (
        scripted_server(never_respond) as slow,
        connect(slow.url, attempt_timeout_s=0.2) as connection,
    ):
        with pytest.raises(errors.OutcomeUnknown):
            await connection.send(WRITE, timeout_s=0.3)


async def test_a_read_with_a_lost_response_times_out():
    async with (
        scripted_server(never_respond) as slow,
        connect(slow.url, attempt_timeout_s=0.2) as connection,
    ):
        with pytest.raises(errors.TimedOut):
            await connection.send(READ, timeout_s=0.3)


async def test_a_write_that_was_never_sent_has_a_known_outcome():
    async with connect(url_without_server()) as connection:
        with idle_time(), pytest.raises(errors.Unreachable):
            await connection.send(WRITE, timeout_s=0.3)


@pytest.mark.parametrize("body", ["<html>", '{"namespaces": 7}', "[]", '{"namespaces": [{}]}'])
async def test_an_unexpected_body_raises_bad_answer(body):
    async with (
        scripted_server(lambda _: web.Response(text=body)) as node,
        connect(node.url) as connection,
    ):
        with pytest.raises(errors.BadAnswer):
            await connection.send(READ, timeout_s=5)


async def test_an_error_without_a_problem_document_keeps_its_status():
    async with (
        scripted_server(lambda _: web.Response(status=404, text="<html>")) as node,
        connect(node.url) as connection,
    ):
        with pytest.raises(errors.Unreachable) as missing:
            await connection.send(READ, timeout_s=5)
    assert missing.value.status == 404


async def test_redirects_are_not_followed():
    async with scripted_server(ok(NAMESPACES)) as elsewhere:
        moved = {"Location": elsewhere.url}
        async with (
            scripted_server(lambda _: web.Response(status=302, headers=moved)) as node,
            connect(node.url) as connection,
        ):
            with pytest.raises(errors.ShardCoordinatorError):
                await connection.send(READ, timeout_s=5)
    assert elsewhere.requests == []


async def test_an_oversized_response_is_rejected(monkeypatch):
    monkeypatch.setattr("shard_coordinator.network.transport.BODY_BYTES_MAX", 1_000)
    async with (
        scripted_server(lambda _: web.Response(body=b" " * 2_000)) as node,
        connect(node.url) as connection,
    ):
        with pytest.raises(errors.Unreachable, match="larger than"):
            await connection.once(READ, timeout_s=5)


@pytest.mark.parametrize("key", ["a/b", "a b", "ü%2F?#", "..", "%"])
async def test_any_shard_key_arrives_unchanged(key):
    async with (
        scripted_server(problem(404, "shard_not_found")) as node,
        connect(node.url) as connection,
    ):
        with pytest.raises(errors.NotFound):
            await connection.send(calls.shard("jobs", key), timeout_s=5)
    segments = node.requests[0].rel_url.raw_parts
    assert len(segments) == 6  # "/", v1, namespaces, jobs, shards, and the key as one segment
    assert node.requests[0].match_info["path"] == f"v1/namespaces/jobs/shards/{key}"


async def test_a_custom_transport_needs_only_request_and_close():
    class CustomTransport:
        tries = 0
        is_closed = False

        async def request(self, *_, **__):
            self.tries += 1
            if self.tries == 1:
                raise TransportFailed("lost", was_sent=False)
            return Response(200, {}, b'{"namespaces": []}')

        async def close(self):
            self.is_closed = True

    transport = CustomTransport()
    async with connect("http://nowhere", transport=transport) as connection:
        assert (await connection.send(READ, timeout_s=5)).namespaces == []
    assert transport.is_closed
