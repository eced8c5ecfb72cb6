"""How `ShardMiddleware` reads the shard key from a request, with a path template or a function.

`workers` runs web workers under uvicorn in this process, with a real node. Their application
responds with the "state" that the `state` generator yielded for the shard.
"""

import asyncio
import contextlib
import hashlib
import json
import uuid

import pytest
from fastapi import HTTPException, Request

from shard_coordinator import shard_for
from shard_coordinator.asgi import Reject, ShardMiddleware
from shard_coordinator.asgi.keys import key_reader, read_key_async
from tests.asgi.workers import WebWorkers
from tests.client.cluster import SHORT_LEASE_POLICY


@pytest.mark.parametrize(
    ("template", "path", "root", "key"),
    [
        ("/rooms/{room}", "/rooms/a", "", "a"),
        ("/rooms/{room}/", "/rooms/a/users/b", "", "a"),
        ("/rooms/{room}", "/api/rooms/a", "/api", "a"),
        ("/rooms/{room}", "/rooms/a", "/room", "a"),  # a root must match whole segments
        ("/rooms/{room}", "/rooms/", "", None),  # None: the request has no key
        ("/v1.0/{room}", "/v1x0/a", "", None),  # the dot is not a wildcard
        ("/{room}/live", "/a/lively", "", None),
    ],
)
def test_a_path_template_reads_the_key_below_the_root_path(template, path, root, key):
    assert key_reader(template)({"path": path, "root_path": root}) == key


def test_a_key_function_reads_the_request_and_must_return_a_valid_key():
    headers = [(b"x-t", b"1"), (b"x-t", b"2"), (b"cookie", rb'a=1; t="c=d"; u="\351\054\""')]
    scope = {"headers": headers, "query_string": b"t=1&t=%C3%A9"}
    assert key_reader(lambda request: request.headers["X-T"])(scope) == "1"
    assert key_reader(lambda request: request.query_params["t"])(scope) == "é"
    assert key_reader(lambda request: request.cookies["t"])(scope) == "c=d"
    assert key_reader(lambda request: request.cookies["u"])(scope) == 'é,"'
    assert key_reader(lambda _: uuid.UUID(int=1))(scope) == str(uuid.UUID(int=1))
    with pytest.raises(TypeError):
        key_reader(lambda _: ["a"])(scope)


@pytest.mark.long
async def test_a_fixed_namespace_hashes_the_key_to_one_of_its_shards(workers: WebWorkers):
    def read_user(request):
        return int(request.headers["X-User"])

    def state(shard):
        yield f"state of {shard.key}"
        workers.events.append("shard stopped")

    policy = SHORT_LEASE_POLICY | {"lease_ttl_s": 10.0}
    await workers.operator.create_namespace("few", kind="fixed", shard_count=3, policy=policy)
    # A new namespace would otherwise place no shards until its claim window ends.
    await workers.cluster.close_claim_window("few")
    await workers.start("a", namespace="few", shard_count=3, key=read_user, state=state)

    body = await workers.get_json("/k/ignored", via="a", headers={"x-user": "042"})
    # The key function returns the number 42, which is hashed as the text "42".
    assert body["state"] == f"state of {shard_for('42', 3)}"
    without_header = await workers.get("/k/ignored", via="a")
    assert without_header.status == 400

    await workers.stop("a")
    # The only worker ran all three shards, because those of a fixed namespace need no request.
    assert workers.events == ["shard stopped"] * 3 + ["app shut down"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "status"),
    [(Reject(401), 401), (HTTPException(403), 403), (AttributeError(), 400), (OSError(), 500)],
)
async def test_a_key_function_can_refuse_a_caller(workers: WebWorkers, error, status):
    def refuse(_request):
        raise error

    await workers.start("a", key=refuse)
    assert (await workers.get("/k/x", via="a")).status == status
    assert workers.events == []


async def read_thread(request):
    return (await request.json(max_bytes=600_000))["thread"]


async def in_chunks(body):
    for start in range(0, len(body), 50_000):
        yield body[start : start + 50_000]


@pytest.mark.long
async def test_a_key_from_the_body_leaves_the_body_unchanged(workers: WebWorkers):
    await workers.start("a", key=read_thread)
    await workers.post_json("/k/any/digest", via="a", json={"thread": 7})
    await workers.start("b", key=read_thread)
    for size in (0, 500_000):
        body = json.dumps({"text": "x" * size, "thread": 7}, indent=1).encode()
        for via in "ab":
            for data in (body, in_chunks(body)):
                digest = await workers.post_json("/k/any/digest", via=via, data=data)
                assert digest == hashlib.sha256(body).hexdigest()
    assert list(workers["a"].executor.running()) == ["7"]
    assert workers["b"].executor.running() == {}


@pytest.mark.long
async def test_a_key_function_accepts_the_json_that_the_framework_accepts(workers: WebWorkers):
    async def echo(request: Request):
        return ascii(await request.json())

    for name in ("bare", "a"):
        app = workers.build_app(name)
        app.post("/echo")(echo)
        if name == "a":
            app.add_middleware(ShardMiddleware, key=read_thread, **workers.join_options(name))
        await workers.serve(name, app)
    for body in (
        rb'{"thread": "t", "text": "\ud83d"}',
        b'{"thread": "t", "score": NaN}',
        '{"thread": "t"}'.encode("utf-8-sig"),
        '{"thread": "t"}'.encode("utf-16"),
        b'{"thread": %d}' % 2**70,
    ):
        expected = await workers.post_json("/echo", via="bare", data=body)
        assert await workers.post_json("/echo", via="a", data=body) == expected
    assert set(workers["a"].executor.running()) == {"t", str(2**70)}


async def give_up_on_a_large_body(request):
    with contextlib.suppress(Exception):
        await request.body(max_bytes=1)


async def try_again_with_a_higher_limit(request):
    await give_up_on_a_large_body(request)
    assert await request.body() == b"abcdef"


async def give_up_on_a_slow_body(request):
    reading = asyncio.create_task(request.body())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    reading.cancel()


async def read_twice_at_once(request):
    assert await asyncio.gather(request.body(), request.body()) == [b"abcdef"] * 2


async def ignore_any_error(request):
    with contextlib.suppress(Exception):
        await request.body()


@pytest.mark.parametrize(
    ("key", "disconnects"),
    [
        (give_up_on_a_large_body, False),
        (try_again_with_a_higher_limit, False),
        (give_up_on_a_slow_body, False),
        (read_twice_at_once, False),
        (ignore_any_error, True),
    ],
)
async def test_the_application_gets_the_whole_body_whatever_a_key_function_does(key, disconnects):
    messages = [
        {"type": "http.request", "body": b, "more_body": True} for b in (b"ab", b"cd", b"ef")
    ]
    messages.append({"type": "http.disconnect" if disconnects else "http.request"})

    async def from_client():
        await asyncio.sleep(0)
        return messages.pop(0)

    _, receive = await read_key_async(key, {"type": "http", "headers": []}, from_client)
    received = [await receive()]
    while received[-1].get("more_body"):
        received.append(await receive())
    assert b"".join(message.get("body", b"") for message in received) == b"abcdef"
    assert (received[-1]["type"] == "http.disconnect") is disconnects


@pytest.mark.long
async def test_a_key_that_cannot_be_hashed_is_refused(workers: WebWorkers):
    await workers.start("a", key=lambda _: "\ud83d", shard_count=4)
    assert (await workers.get("/k/x", via="a")).status == 400


@pytest.mark.long
async def test_a_body_without_a_key_is_refused_before_any_shard_starts(workers: WebWorkers):
    await workers.start("a", key=read_thread)
    too_large = json.dumps({"thread": "x", "text": "x" * 600_000}).encode()
    invalid = [b"", b"{", b"\xff", b"[1]", b"{}", b'{"thread": {}}', b'{"thread": ""}']
    invalid += [rb'{"thread": "\ud83d"}', b"[" * 100_000]
    statuses = []
    for data in (*invalid, too_large, in_chunks(too_large)):
        async with workers.http.post(workers.url("/k/any/digest", via="a"), data=data) as response:
            statuses.append(response.status)
    assert statuses == [400] * len(invalid) + [413, 413]
    assert workers.events == []
