"""How `ShardMiddleware` reads the shard key from a request, with a path template or a function.

`workers` runs web workers under uvicorn in this process, with a real node. Their application
responds with the "state" that the `state` generator yielded for the shard.
"""

import uuid

import pytest

from shard_coordinator import shard_for
from shard_coordinator.asgi.keys import key_reader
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
    headers = [(b"x-t", b"1"), (b"x-t", b"2"), (b"cookie", b'a=1; t="c=d"')]
    scope = {"headers": headers, "query_string": b"t=1&t=%C3%A9"}
    assert key_reader(lambda request: request.headers["X-T"])(scope) == "1"
    assert key_reader(lambda request: request.query_params["t"])(scope) == "é"
    assert key_reader(lambda request: request.cookies["t"])(scope) == "c=d"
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
