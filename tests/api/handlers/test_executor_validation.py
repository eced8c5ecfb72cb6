"""The executor routes reject invalid requests and name the field, but accept values at the limits.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.join` and `api.heartbeat` simulate an executor, as the incarnation `<executor>-a`
unless a test names another. A heartbeat lists running shards in `shards`, and stopped ones that it
wants to recover in `last_held`. Epochs and sequence numbers must be below 2**53.

`response.invalid_field` is the field that the first error names. In it, `[...]` stands for any key
of a map.
"""

import math

import msgspec
import pytest

from tests.api.client import ApiClient

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize("load", [math.nan, math.inf, -math.inf, -1.0, 1e13, True, "1"])
async def test_msgpack_load_must_be_a_number_within_range(api: ApiClient, load: object):
    ns_path = await api.create_namespace()
    shards = {"a": {"epoch": 1, "load": load}}
    body = {"incarnation": "i", "sequence": 1, "joining": True, "shards": shards}
    response = await api.request(
        "POST",
        f"{ns_path}/executors/e1/heartbeat",
        data=msgspec.msgpack.encode(body),
        headers={"Content-Type": "application/msgpack"},
    )
    assert response.invalid_field == "shards[...].load"


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"incarnation": ""}, "incarnation"),
        ({"incarnation": "a" * 65}, "incarnation"),
        ({"incarnation": "a_b"}, "incarnation"),
        ({"incarnation": "ab\n"}, "incarnation"),
        ({"sequence": -1}, "sequence"),
        ({"sequence": 1.5}, "sequence"),
        ({"sequence": True}, "sequence"),
        ({"sequence": 2**53}, "sequence"),
        ({"sequence": 10**30}, "sequence"),
        ({"status": "tired"}, "status"),
        ({"capacity": 0}, "capacity"),
        ({"capacity": -1}, "capacity"),
        ({"capacity": "1"}, "capacity"),
        ({"host": "a b"}, "host"),
        ({"address": "a\r\nb"}, "address"),
        ({"zone": "z" * 257}, "zone"),
        ({"version": "\x85"}, "version"),
        ({"host": "h" * 129}, "host"),
        ({"labels": {str(i): "" for i in range(33)}}, "labels"),
        ({"labels": {"k" * 129: ""}}, "labels"),
        ({"labels": {"k": "v" * 1025}}, "labels.k"),
        ({"shards": {"a": {"epoch": 1, "load": -0.1}}}, "shards[...].load"),
        ({"shards": {"a": {"epoch": 1, "load": True}}}, "shards[...].load"),
        ({"shards": {"a": {"epoch": 1, "lod": 1}}}, "shards[...]"),
        ({"shards": {"a": {"load": 1}}}, "shards[...]"),
        ({"shards": {"a": {"epoch": 2**53}}}, "shards[...].epoch"),
        ({"shards": []}, "shards"),
        ({"process": {"cpu_cores": -1}}, "process.cpu_cores"),
        ({"joining": 1}, "joining"),
        ({"last_held": {"a": 2**53}}, "last_held[...]"),
        ({"last_held": {"a" * 257: 1}}, "last_held"),
        ({"lasst_held": {}}, "body"),
    ],
)
async def test_invalid_heartbeat_names_the_field(
    api: ApiClient, fields: dict[str, object], path: str
):
    ns_path = await api.create_namespace()
    response = await api.heartbeat(ns_path, "e1", **fields)
    assert (response.status, response.reason) == (422, "invalid"), response.raw
    assert response.invalid_field == path
    assert (await api.get(f"{ns_path}/executors")).body["executors"] == []


async def test_heartbeat_at_every_limit_is_accepted(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.heartbeat(
        ns_path,
        "e" * 128,
        incarnation="a" * 64,
        sequence=2**53 - 1,
        joining=True,
        host="h" * 128,
        zone="ä" * 256,
        labels={f"{i:0128d}": "v" * 1024 for i in range(32)},
        capacity=1e-9,
        shards={"k" * 256: {"epoch": 2**53 - 1, "load": 0}},
        process={"cpu_cores": 0, "event_loop_lag_s": 0.5, "backlog": 3},
    )
    assert response.status == 200, response.raw
    (executor,) = (await api.get(f"{ns_path}/executors")).body["executors"]
    assert len(executor["labels"]) == 32
    assert executor["process"] == {"event_loop_lag_s": 0.5, "backlog": 3.0, "cpu_cores": 0.0}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b'{"incarnation":"a","sequence":1} x',
        b'{"incarnation":"a","sequence":NaN}',
        b'{"incarnation":"a","sequence":1,"capacity":1e999}',
        b'{"incarnation":"a","sequence":1,"capacity":Infinity}',
        b'{"incarnation":"a","sequence":' + b"9" * 5000 + b"}",
        b'{"incarnation":"a","sequence":1,"zone":' + b"[" * 100_000 + b"}",
        b'{"incarnation":"a","sequence":1,"shards":' + b'{"a":' * 50_000 + b"}",
        b'{"incarnation":"a","sequence":1,"zone":"\\ud800"}',
        b'{"incarnation":"a","sequence":1,"zone":"\xff"}',
        b"\xef\xbb\xbf{}",
    ],
)
async def test_malformed_heartbeat_is_a_client_error(api: ApiClient, data: bytes):
    ns_path = await api.create_namespace()
    response = await api.request("POST", f"{ns_path}/executors/e1/heartbeat", data=data)
    assert (response.status, response.reason) == (422, "invalid"), response.raw


async def test_last_duplicate_key_in_a_heartbeat_wins(api: ApiClient):
    ns_path = await api.create_namespace()
    data = b'{"incarnation":"a","sequence":1,"joining":true,"zone":"x","zone":"y"}'
    response = await api.request("POST", f"{ns_path}/executors/e1/heartbeat", data=data)
    assert response.status == 200
    assert (await api.get(f"{ns_path}/executors/e1")).body["zone"] == "y"


@pytest.mark.parametrize("executor", ["-x", "a%20b", "a%2Fb", "%0d%0aX", "e" * 129])
async def test_invalid_name_cannot_join(api: ApiClient, executor: str):
    ns_path = await api.create_namespace()
    body = {"incarnation": "a", "sequence": 1, "joining": True}
    response = await api.post(f"{ns_path}/executors/{executor}/heartbeat", body)
    assert response.invalid_field == "executor"


async def test_invalid_acknowledgement_names_the_field(api: ApiClient):
    ns_path = await api.create_namespace()
    body = {"incarnation": "x", "released": [{"key": "", "epoch": 1}]}
    response = await api.post(f"{ns_path}/executors/e1/acks", body)
    assert response.invalid_field == "released[0].key"


@pytest.mark.parametrize(
    ("key", "failure"),
    [
        ("", "must be 1 to 256 bytes, is 0"),
        ("a\nb", "must not contain control characters"),
        ("a\x00b", "must not contain control characters"),
        ("a\x85b", "must not contain control characters"),
        ("k" * 257, "must be 1 to 256 bytes, is 257"),
        ("ä" * 129, "must be 1 to 256 bytes, is 258"),
    ],
)
@pytest.mark.parametrize("field", ["shards", "last_held", "released", "prepared", "failed"])
async def test_invalid_key_is_rejected_and_named_in_every_field(
    api: ApiClient, key: str, failure: str, field: str
):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    keys = ["good", key]
    if field == "shards":
        shards = {name: {"epoch": 1} for name in keys}
        response = await api.heartbeat(ns_path, "e1", sequence=2, shards=shards)
    elif field == "last_held":
        response = await api.heartbeat(ns_path, "e1", sequence=2, last_held=dict.fromkeys(keys, 1))
    else:  # a kind of acknowledgement
        body = {"incarnation": "e1-a", field: [{"key": name, "epoch": 1} for name in keys]}
        response = await api.post(f"{ns_path}/executors/e1/acks", body)
    assert (response.status, response.reason) == (422, "invalid")
    (error,) = response.body["errors"]
    # Outside `shards`, the schema rejects an empty key or one over 256 characters first, with a
    # generic message. In all other cases, the error quotes the start of the key.
    is_rejected_by_schema = field != "shards" and not 1 <= len(key) <= 256
    if not is_rejected_by_schema:
        assert error == {"path": field, "message": f"the key {key[:64]!r} {failure}"}
    # The lease survives: the same heartbeat without the key is accepted.
    response = await api.heartbeat(ns_path, "e1", sequence=3, shards={"good": {"epoch": 1}})
    assert response.status == 200


async def test_unicode_keys_up_to_the_limit_are_accepted(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    keys = ["ä" * 128, "k" * 256, "a/b", "..", "a\u202eb", " ", "🐘"]
    held = {key: {"epoch": 1} for key in keys}
    assert (await api.heartbeat(ns_path, "e1", sequence=2, shards=held)).status == 200
