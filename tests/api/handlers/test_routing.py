"""The routes that routers use: owner lookups and the routing table.

The table comes as a full `snapshot`, or as a `delta` since the cursor in `after`, which has the
form `<cluster ID>:<revision>`. In a table, `owners` maps each key to `[executor, epoch]`, and
`moving` maps it to the target of its handoff.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.join` simulates an executor on the host h1, with the address `<executor>:1` and the
incarnation `<executor>-a`.
"""

import asyncio
import gzip
import math

import msgspec
import pytest

from coordinator.api.handlers.routing import _table_age_s
from tests.api.client import ApiClient, namespace_name, wait_for_polls
from tests.waiting import PATIENCE_S

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_lookup_creates_the_shard_of_an_open_namespace_once(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", "e2")
    responses = await asyncio.gather(*(api.look_up_owner(ns_path, "new") for _ in range(20)))
    assert len({(response["executor"], response["epoch"]) for response in responses}) == 1
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 1


async def test_a_batch_lookup_gives_each_missing_key_the_error_of_a_single_lookup(api: ApiClient):
    ns_path = await api.create_namespace(max_shards=2)
    await api.join(ns_path, "e1")
    for key in ("owned", "parked"):
        await api.look_up_owner(ns_path, key)
    assert (await api.post(f"{ns_path}/shards/parked/drain", {"reason": "test"})).status < 300
    body = (await api.post(f"{ns_path}/owners", {"keys": ["parked", "owned", "extra"]})).body
    assert [owner["key"] for owner in body["owners"]] == ["owned"]
    assert [one["reason"] for one in body["missing"]] == ["shard_parked", "quota_exceeded"]
    for one in body["missing"]:
        problem = (await api.get(f"{ns_path}/shards/{one.pop('key')}/owner")).body
        assert one.items() <= problem.items()
        assert one.get("retry_after_s") == problem.get("retry_after_s")


async def test_a_batch_lookup_tells_a_waiting_shard_from_one_that_does_not_exist(api: ApiClient):
    ns_path = await api.create_namespace(kind="fixed", shard_count=1)
    body = (await api.post(f"{ns_path}/owners", {"keys": ["0", "1"]})).body
    assert [(one["key"], one["reason"], "retry_after_s" in one) for one in body["missing"]] == [
        ("0", "shard_unassigned", True),
        ("1", "shard_not_found", False),
    ]


@pytest.mark.parametrize("key", ["", "x" * 257, "ä" * 129, "a\nb"], ids=len)
async def test_a_batch_lookup_goes_on_past_an_invalid_key_only_on_request(api: ApiClient, key):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    request = {"keys": [key, "good", key]}
    assert (await api.post(f"{ns_path}/owners", request)).status == 422
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 0
    await api.look_up_owner(ns_path, "good")
    body = (await api.post(f"{ns_path}/owners", request | {"skip_invalid": True})).body
    assert [owner["key"] for owner in body["owners"]] == ["good"]
    assert [(one["key"], one["reason"]) for one in body["missing"]] == [(key, "invalid")]


async def test_lookup_returns_address_host_and_epoch(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    owner = await api.look_up_owner(ns_path, "a")
    assert owner.pop("epoch") > 2**20  # the first epoch is the cluster's creation time times 2**20
    cursor = owner.pop("cursor")
    assert owner == {
        "namespace": namespace_name(ns_path),
        "key": "a",
        "executor": "e1",
        "address": "e1:1",
        "host": "h1",
        "state": "owned",
        "next": None,
    }
    assert cursor == (await api.get(ns_path)).body["cursor"]


@pytest.mark.parametrize(
    ("sent", "key"),
    [
        ("a%2Fb", "a/b"),
        ("a%2fb", "a/b"),
        ("%252F", "%2F"),
        ("%2E%2E", ".."),
        ("%C3%A4", "ä"),
        ("a+b", "a+b"),
        ("a%20b", "a b"),
        ("%7Bx%7D", "{x}"),
        ("a;b=c", "a;b=c"),
        ("k" * 256, "k" * 256),
    ],
)
async def test_a_key_in_a_path_is_percent_decoded_once(api: ApiClient, sent: str, key: str):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    assert (await api.look_up_owner(ns_path, sent))["key"] == key
    assert (await api.get(f"{ns_path}/shards/{sent}")).body["key"] == key
    assert (await api.get(f"{ns_path}/shards")).body["shards"][0]["key"] == key


@pytest.mark.parametrize("sent", ["%00", "%0A", "%ff", "%7F", "%zz", "k" * 257])
async def test_invalid_key_creates_no_shard(api: ApiClient, sent: str):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.get(f"{ns_path}/shards/{sent}/owner")
    assert response.invalid_field == "key"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 0


async def test_without_create_an_unknown_key_stays_unknown(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.get(f"{ns_path}/shards/a/owner?create=false")
    assert (response.status, response.reason) == (404, "shard_not_found")
    assert (await api.get(f"{ns_path}/shards/a")).reason == "shard_not_found"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 0


async def test_a_fixed_namespace_has_only_its_numbered_shards(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    await api.join(ns_path, "e1")
    assert (await api.look_up_owner(ns_path, "1"))["executor"] == "e1"
    for query in ("", "?create=true"):
        assert (await api.get(f"{ns_path}/shards/2/owner{query}")).reason == "shard_not_found"


async def test_without_an_executor_a_lookup_times_out_as_unassigned(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coordinator.api.handlers.routing.OWNER_WAIT_S", 0.05)
    ns_path = await api.create_namespace()
    response = await api.get(f"{ns_path}/shards/a/owner")
    assert (response.status, response.reason) == (503, "shard_unassigned")
    assert response.headers["Retry-After"] == "1"


async def test_a_lookup_waits_for_the_first_executor(api: ApiClient):
    ns_path = await api.create_namespace()
    lookup = asyncio.ensure_future(api.get(f"{ns_path}/shards/a/owner"))
    await wait_for_polls(api, count=1)
    await api.join(ns_path, "e1")
    assert (await lookup).body["executor"] == "e1"


async def test_lookup_reports_a_parked_shard(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    await api.post(f"{ns_path}/shards/a/drain", {"reason": "poison"})
    response = await api.get(f"{ns_path}/shards/a/owner")
    assert (response.status, response.reason) == (409, "shard_parked")
    assert "poison" in response.body["detail"]


async def test_lookup_during_a_handoff_returns_both_owners(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    await api.join(ns_path, "e2")
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    owner = await api.look_up_owner(ns_path, "a")
    assert (owner["executor"], owner["state"]) == ("e1", "releasing")
    assert owner["next"] == {"executor": "e2", "address": "e2:1"}
    table = (await api.get(f"{ns_path}/routing")).body
    assert table["moving"] == {"a": "e2"}
    assert set(table["executors"]) == {"e1", "e2"}


async def test_a_lookup_accepts_linearizable_consistency_and_rejects_unknown_levels(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.get(f"{ns_path}/shards/a/owner?consistency=linearizable")
    assert response.body["executor"] == "e1"
    rejected = await api.get(f"{ns_path}/shards/a/owner?consistency=eventual")
    assert rejected.invalid_field == "consistency"


async def test_a_table_without_a_cursor_is_a_snapshot(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    epoch = (await api.look_up_owner(ns_path, "a"))["epoch"]
    table = (await api.get(f"{ns_path}/routing")).body
    assert table["kind"] == "snapshot"
    assert table["owners"] == {"a": ["e1", epoch]}
    assert table["executors"] == {
        "e1": {"address": "e1:1", "host": "h1", "zone": "", "status": "active", "call_address": ""}
    }


async def test_a_delta_holds_only_what_changed_since(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    await api.look_up_owner(ns_path, "gone")
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    await api.look_up_owner(ns_path, "b")
    await api.post(f"{ns_path}/shards", {"keys": ["parked"]})
    await api.look_up_owner(ns_path, "parked")
    # Park one shard and retire another. Each takes effect when e1 acknowledges the stop.
    await api.post(f"{ns_path}/shards/parked/drain")
    await api.request("DELETE", f"{ns_path}/shards/gone")
    await api.acknowledge_releases(ns_path, "e1")
    delta = (await api.get(f"{ns_path}/routing?after={cursor}")).body
    assert delta["kind"] == "delta"
    assert set(delta["owners"]) == {"b"}
    assert (delta["parked"], delta["removed"]) == (["parked"], ["gone"])
    assert set(delta["executors"]) == {"e1"}


async def test_a_routing_poll_returns_on_a_change(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    polls = [
        asyncio.ensure_future(api.get(f"{ns_path}/routing?after={cursor}&wait=20s"))
        for _ in range(5)
    ]
    await wait_for_polls(api, count=5)
    await api.post(f"{ns_path}/executors/e1/cordon")
    responses = await asyncio.gather(*polls)
    assert len({response.raw for response in responses}) == 1
    assert responses[0].body["executors"]["e1"]["status"] == "cordoned"


async def test_current_cursor_without_wait_gets_304(api: ApiClient):
    ns_path = await api.create_namespace()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    response = await api.get(f"{ns_path}/routing?after={cursor}")
    assert (response.status, response.raw) == (304, b"")
    # A 304 is only as fresh as the node's contact with the leader.
    assert float(response.headers["X-Leader-Contact-Seconds"]) < 5


async def test_a_cursor_of_another_cluster_gets_a_snapshot_at_once(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    response = await api.get(f"{ns_path}/routing?after=elsewhere:99999999&wait=20s")
    assert response.body["kind"] == "snapshot"
    poll = await api.get(
        f"{ns_path}/executors/e1/assignments?incarnation=e1-a&after=elsewhere:999&wait=20s"
    )
    assert poll.status == 200


async def test_a_cursor_from_before_the_namespace_gets_a_snapshot(api: ApiClient):
    ns_path = await api.create_namespace()
    cluster = (await api.get(ns_path)).headers["X-Cluster-Id"]
    assert (await api.get(f"{ns_path}/routing?after={cluster}:0")).body["kind"] == "snapshot"


@pytest.mark.usefixtures("short_catch_up_wait")
@pytest.mark.parametrize("path", ["routing?", "executors/e1/assignments?incarnation=e1-a&"])
async def test_cursor_ahead_of_the_leader_never_gets_older_state(api: ApiClient, path: str):
    """A node waits to reach such a cursor, and then refuses. The fixture shortens that wait."""
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    cluster = (await api.get(ns_path)).headers["X-Cluster-Id"]
    response = await api.get(f"{ns_path}/{path}after={cluster}:{2**52}&wait=10s")
    assert (response.status, response.reason) == (503, "recovering")


async def test_a_cursor_slightly_ahead_waits_for_this_node_to_catch_up(
    api: ApiClient, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("coordinator.api.http.long_poll.CATCH_UP_S", PATIENCE_S)
    ns_path = await api.create_namespace()
    cluster, _, revision = (await api.get(ns_path)).body["cursor"].partition(":")
    ahead = asyncio.ensure_future(api.get(f"{ns_path}/routing?after={cluster}:{int(revision) + 1}"))
    await asyncio.sleep(0.05)  # time for a premature response to arrive
    assert not ahead.done()
    await api.join(ns_path, "e1")  # raises the revision
    assert (await ahead).status in {200, 304}


@pytest.mark.parametrize("cursor", ["x", "x:", ":5", "x:-1", "x:1e3", "a" * 200 + ":1"])
async def test_malformed_cursor_is_rejected(api: ApiClient, cursor: str):
    ns_path = await api.create_namespace()
    response = await api.get(f"{ns_path}/routing?after={cursor}")
    assert response.invalid_field == "after"


@pytest.mark.parametrize(
    ("prefer", "age_s"),
    [
        ("table-age=2.500", 2.5),
        ("delta, table-age=1m30s , other", 90.0),
        ("table-age=0s", 0.0),
        ("table-age=-1", math.inf),
        ("table-age=soon", math.inf),
        ("", math.inf),
    ],
)
async def test_a_table_is_taken_for_old_unless_its_age_is_a_duration(prefer: str, age_s: float):
    assert _table_age_s({"Prefer": prefer}) == age_s


async def test_a_wait_requires_a_cursor_and_a_bounded_duration(api: ApiClient):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/routing?wait=1s")).invalid_field == "wait"
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    for wait in ("301s", "6m", "-1", "soon"):
        response = await api.get(f"{ns_path}/routing?after={cursor}&wait={wait}")
        assert response.invalid_field == "wait"


async def test_the_table_comes_in_msgpack_on_request(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a")
    plain = await api.get(f"{ns_path}/routing")
    packed = await api.get(f"{ns_path}/routing", Accept="application/msgpack")
    assert packed.headers["Content-Type"] == "application/msgpack"
    assert msgspec.msgpack.decode(packed.raw) == plain.body
    assert len(packed.raw) < len(plain.raw)


@pytest.mark.parametrize("shards", [200, 5000], ids=["on the event loop", "in a thread"])
async def test_a_table_over_a_kibibyte_is_compressed_on_request(api: ApiClient, shards: int):
    ns_path = await api.create_namespace("fixed", shard_count=shards)
    await api.join(ns_path, "e1")
    await api.get_until(f"{ns_path}/routing", lambda table: len(table["owners"]) == shards)
    plain = await api.get(f"{ns_path}/routing")
    assert "Content-Encoding" not in plain.headers
    compressed = await api.get(f"{ns_path}/routing", **{"Accept-Encoding": "gzip"})
    assert compressed.headers["Content-Encoding"] == "gzip"
    assert gzip.decompress(compressed.raw) == plain.raw
    assert len(compressed.raw) < len(plain.raw) / 2


async def test_a_small_table_is_not_compressed(api: ApiClient):
    ns_path = await api.create_namespace()
    response = await api.get(f"{ns_path}/routing", **{"Accept-Encoding": "gzip"})
    assert "Content-Encoding" not in response.headers
    assert response.body["owners"] == {}


async def test_missing_namespace_has_no_table(api: ApiClient):
    for path in ("routing", "shards/a/owner", "executors/e1/assignments?incarnation=x"):
        response = await api.get(f"/v1/namespaces/nowhere/{path}")
        assert (response.status, response.reason) == (404, "namespace_not_found")


async def test_deleting_a_namespace_ends_its_polls(api: ApiClient):
    ns_path = await api.create_namespace()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    poll = asyncio.ensure_future(api.get(f"{ns_path}/routing?after={cursor}&wait=20s"))
    await wait_for_polls(api, count=1)
    await api.request("DELETE", f"{ns_path}?confirm={namespace_name(ns_path)}")
    assert (await poll).reason == "namespace_not_found"


@pytest.mark.parametrize(
    "header",
    [
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
    ],
    ids=str,
)
async def test_cross_site_lookup_cannot_create_a_shard(api: ApiClient, header: dict[str, str]):
    """A browser sends these headers when a page of another origin makes the request."""
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    lookup_path = f"{ns_path}/shards/new/owner"
    response = await api.get(lookup_path, **header)
    assert (response.status, response.reason) == (403, "forbidden")
    assert (await api.get(f"{ns_path}/shards/new")).status == 404
    assert (await api.get(lookup_path, **{"Sec-Fetch-Site": "same-origin"})).status == 200
    assert (await api.get(lookup_path, **header)).status == 200  # the shard exists now


async def test_only_an_executor_that_has_left_has_a_departed_address(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", "e2")
    await api.request("DELETE", f"{ns_path}/executors/e1?incarnation=e1-a")
    path = f"{ns_path}/routing/departed"
    for name, addresses in (("e1", ["e1:1"]), ("e2", []), ("e3", [])):
        assert (await api.get(f"{path}?executor={name}")).body == {"addresses": addresses}
    assert "executor" in (await api.get(path)).body["detail"]
