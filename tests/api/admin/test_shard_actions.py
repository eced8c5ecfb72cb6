"""Operator routes that list, park, pin, move, declare and retire shards.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors on the hosts h1 and h2.
The route `drain` of a shard parks it. To *declare* a shard is to create it without a lookup. A
shard is `releasing` until its owner acknowledges that it has stopped, and status 202 means that an
action is accepted but not finished.
"""

import asyncio
from collections import Counter
from unittest.mock import Mock

import pytest

from coordinator.api.admin import shards as shard_routes
from coordinator.api.http import listings
from tests.api.client import ApiClient
from tests.api.namespaces import build_shard_report, create_namespace_with_e1_and_e2
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_shard_shows_its_assignment_cause(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["state"], shard["executor"], shard["host"]) == ("owned", "e1", "h1")
    # `why` is the cause of the assignment, and `next_why` that of a handoff in progress.
    assert (shard["why"], shard["next_why"], shard["previous"]) == ("placed", None, None)
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2", "reason": "test"})
    await api.acknowledge_releases(ns_path, "e1")
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["executor"], shard["why"], shard["previous"]) == ("e2", "operator", "e1")


async def test_shards_are_paged_by_key_without_gap_or_repetition(api: ApiClient):
    ns_path = await api.create_namespace()
    keys = sorted([f"k{i}" for i in range(23)] + ["a/b", "ä"])
    await api.post(f"{ns_path}/shards", {"keys": keys})
    seen: list[str] = []
    page, pages = "", 0
    while True:
        response = (await api.get(f"{ns_path}/shards?limit=10{page}")).body
        assert response["total"] == 25
        seen += [shard["key"] for shard in response["shards"]]
        pages += 1
        if response["next_page"] is None:
            break
        page = f"&page={response['next_page']}"
    assert (seen, pages) == (keys, 3)


async def test_shards_are_paged_heaviest_first(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a", "b", "c"])
    report = await build_shard_report(api, ns_path, {"a": 0.0, "b": 1.0, "c": 2.0})
    await api.heartbeat(ns_path, "e1", sequence=2, shards=report)
    await api.post(f"{ns_path}/shards", {"keys": ["unmeasured"]})
    first = (await api.get(f"{ns_path}/shards?sort=load&limit=2")).body
    assert [(shard["key"], shard["load"]) for shard in first["shards"]] == [("c", 2.0), ("b", 1.0)]
    rest = (await api.get(f"{ns_path}/shards?sort=load&limit=2&page={first['next_page']}")).body
    assert [shard["key"] for shard in rest["shards"]] == ["a", "unmeasured"]
    assert rest["next_page"] is None


@pytest.mark.parametrize("query", ["sort=key", "sort=load", "executor=e1", "state=owned"])
async def test_a_large_listing_does_not_block_the_loop(api: ApiClient, monkeypatch, query):
    keys = [f"k{number:03}" for number in range(120)]
    ns_path = await api.create_namespace(lease_ttl_s=300)  # e1 sends no further heartbeat
    await api.join(ns_path, "e1")
    await asyncio.gather(*(api.look_up_owner(ns_path, key) for key in keys))
    turn, scanned_by_turn, matching = 0, Counter(), shard_routes._matching

    def count_scanned(ctx, shards):
        found = matching(ctx, shards)
        scanned_by_turn[turn] += len(found)
        return found

    async def read_all_pages():
        seen, page = [], ""
        while page is not None:
            body = (await api.get(f"{ns_path}/shards?limit=25&{query}&page={page}")).body
            assert body["total"] == len(keys)
            seen += [shard["key"] for shard in body["shards"]]
            page = body["next_page"]
        return seen

    monkeypatch.setattr(shard_routes, "SCAN_SHARDS", 10)
    monkeypatch.setattr(shard_routes, "_matching", count_scanned)
    reading = asyncio.create_task(read_all_pages())
    while not reading.done():
        await asyncio.sleep(0)
        turn += 1
    assert await reading == keys
    assert max(scanned_by_turn.values()) < 50  # a slice and a page


async def read_page(api, ns_path, page, query="sort=key"):
    body = (await api.get(f"{ns_path}/shards?limit=2&{query}&page={page}")).body
    return [shard["key"] for shard in body["shards"]], body["next_page"]


async def read_from(api, ns_path, page, query="sort=key"):
    """Read pages as the kit does, which stops at an empty one."""
    seen = []
    while page is not None:
        keys, page = await read_page(api, ns_path, page, query)
        seen += keys
        page = page if keys else None
    return seen


@pytest.mark.parametrize("query", ["sort=key", "sort=load", "state=vacant"])
@pytest.mark.parametrize(("is_kept", "scans"), [(True, 2), (False, 10)])
async def test_later_pages_share_one_scan(api: ApiClient, monkeypatch, query, is_kept, scans):
    ns_path, keys = await api.create_namespace(), [f"k{number:02}" for number in range(20)]
    await api.post(f"{ns_path}/shards", {"keys": keys})
    scan = Mock(wraps=shard_routes._scan)
    monkeypatch.setattr(shard_routes, "_scan", scan)
    monkeypatch.setattr(listings, "SLICE_KEYS", 3)
    if not is_kept:  # as if each page came from another leader
        monkeypatch.setattr(listings.Listings, "keep", lambda *_: listings.Listing())
    assert await read_from(api, ns_path, "", query) == keys
    assert scan.call_count == scans


async def test_a_list_has_the_shards_that_another_readers_listing_lacks(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.post(f"{ns_path}/shards", {"keys": [*"abcdef"]})
    await read_from(api, ns_path, "")
    await api.post(f"{ns_path}/shards", {"keys": ["g"]})
    assert await read_from(api, ns_path, "") == [*"abcdefg"]


async def test_a_list_continues_past_a_page_of_shards_that_no_longer_match(api: ApiClient):
    ns_path, query = await api.create_namespace(), "state=vacant"
    await api.post(f"{ns_path}/shards", {"keys": [*"abcdefgh"]})
    _, page = await read_page(api, ns_path, "", query)
    _, page = await read_page(api, ns_path, page, query)
    await api.post(f"{ns_path}/shards/e/drain")
    await api.request("DELETE", f"{ns_path}/shards/f")
    assert await read_from(api, ns_path, page, query) == ["g", "h"]


async def test_only_the_most_recently_used_listings_are_kept(monkeypatch):
    monkeypatch.setattr(listings, "LISTINGS_MAX", 2)
    kept = listings.Listings()
    first, second = kept.keep("a"), kept.keep("b")
    assert kept.keep("a") is first
    kept.keep("c")
    assert kept.keep("a") is first
    monkeypatch.setattr(listings, "IDLE_S", 0.0)
    renewed = kept.keep("b")
    assert renewed is not second
    await asyncio.sleep(0.001)  # its timer is due earlier
    assert kept.keep("b") is not renewed


async def test_shards_filter_by_owner_and_state(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a", "b"])
    await api.post(f"{ns_path}/shards/b/drain")

    async def list_keys(query: str) -> list[str]:
        return [
            shard["key"] for shard in (await api.get(f"{ns_path}/shards?{query}")).body["shards"]
        ]

    assert await list_keys("executor=e1") == ["a", "b"]
    assert await list_keys("executor=e2") == []
    assert await list_keys("state=releasing") == ["b"]
    assert await list_keys("executor=e1&state=owned") == ["a"]


async def test_an_invalid_query_for_shards_is_rejected(api: ApiClient):
    ns_path = await api.create_namespace()
    for query in ("state=odd", "sort=odd", "limit=0", "limit=1001", "page=%21", "executor=-"):
        assert (await api.get(f"{ns_path}/shards?{query}")).reason == "invalid", query
    # "YQ" encodes the key "a": a page token for the order by key, not by load.
    assert (await api.get(f"{ns_path}/shards?sort=load&page=YQ")).reason == "invalid"


async def test_a_parked_shard_is_stopped_and_placed_again_when_undrained(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    # A shard's `parked` holds the reason for the park, and is None once it is unparked.
    parking = await api.post(f"{ns_path}/shards/a/drain", {"reason": "poison"})
    assert parking.status == 202
    assert parking.body["state"] == "releasing"
    assert parking.body["parked"] == "poison"
    await api.acknowledge_releases(ns_path, "e1")
    parked = (await api.post(f"{ns_path}/shards/a/drain")).body
    assert (parked["state"], parked["executor"], parked["parked"]) == ("parked", None, "poison")
    await api.post(f"{ns_path}/shards/a/undrain")
    assert (await api.look_up_owner(ns_path, "a"))["state"] == "owned"
    assert (await api.get(f"{ns_path}/shards/a")).body["parked"] is None


async def test_pin_moves_the_shard_and_rejects_other_moves(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    pinned = await api.post(f"{ns_path}/shards/a/pin", {"executor": "e2", "reason": "ssd"})
    assert (pinned.status, pinned.body["pinned"]) == (202, "e2")
    await until(lambda: api.acknowledge_releases(ns_path, "e1"))
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})
    assert (response.status, response.reason) == (409, "conflict")
    unpinned = await api.post(f"{ns_path}/shards/a/unpin")
    assert (unpinned.status, unpinned.body["pinned"]) == (200, None)


@pytest.mark.parametrize(
    ("verb", "body"),
    [
        ("drain", {}),
        ("undrain", {}),
        ("unpin", {}),
        ("pin", {"executor": "e1"}),
        ("move", {"to": "e1"}),
    ],
)
async def test_actions_for_an_unknown_shard_are_rejected(
    api: ApiClient, verb: str, body: dict[str, str]
):
    ns_path = await create_namespace_with_e1_and_e2(api)
    response = await api.post(f"{ns_path}/shards/nowhere/{verb}", body)
    assert (response.status, response.reason) == (404, "shard_not_found")


@pytest.mark.parametrize(("verb", "field"), [("pin", "executor"), ("move", "to")])
async def test_an_unknown_malformed_or_missing_target_is_rejected(
    api: ApiClient, verb: str, field: str
):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    response = await api.post(f"{ns_path}/shards/a/{verb}", {field: "e9"})
    assert response.reason == "executor_not_found"
    assert (await api.post(f"{ns_path}/shards/a/{verb}", {field: "-"})).reason == "invalid"
    assert (await api.post(f"{ns_path}/shards/a/{verb}", {})).reason == "invalid"
    assert (await api.request("POST", f"{ns_path}/shards/a/{verb}")).reason == "invalid"


async def test_move_to_a_closed_executor_or_of_a_parked_shard_is_rejected(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/executors/e2/cordon")
    assert (await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})).reason == "conflict"
    await api.post(f"{ns_path}/shards/a/drain")
    assert (await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})).reason == "shard_parked"


async def test_move_to_the_current_owner_is_a_no_op(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})
    assert (response.status, response.body["state"]) == (200, "owned")


async def test_declaring_counts_only_new_shards(api: ApiClient):
    ns_path = await api.create_namespace()
    first = await api.post(f"{ns_path}/shards", {"keys": ["a", "b", "a"]})
    assert (first.status, first.body["created"], first.body["existing"]) == (201, 2, 0)
    second = await api.post(f"{ns_path}/shards", {"keys": ["b", "c"]})
    assert (second.body["created"], second.body["existing"]) == (1, 1)
    third = await api.post(f"{ns_path}/shards", {"keys": ["b"]})
    assert (third.status, third.body["created"]) == (200, 0)


async def test_declaring_stops_at_the_shard_limit(api: ApiClient):
    ns_path = await api.create_namespace(max_shards=2)
    await api.post(f"{ns_path}/shards", {"keys": ["a", "b"]})
    response = await api.post(f"{ns_path}/shards", {"keys": ["c"]})
    assert (response.status, response.reason) == (429, "quota_exceeded")
    await api.join(ns_path, "e1")
    assert (await api.get(f"{ns_path}/shards/c/owner")).reason == "quota_exceeded"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 2


@pytest.mark.parametrize("keys", [[], [""], ["a\n"], ["k" * 257], [1], "a", None])
async def test_bad_keys_are_not_declared(api: ApiClient, keys: object):
    ns_path = await api.create_namespace()
    assert (await api.post(f"{ns_path}/shards", {"keys": keys})).reason == "invalid"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 0


async def test_a_fixed_namespace_rejects_declaring_and_retiring_shards(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    assert (await api.post(f"{ns_path}/shards", {"keys": ["2"]})).reason == "shard_not_found"
    assert (await api.request("DELETE", f"{ns_path}/shards/1")).reason == "conflict"


async def test_retired_shard_is_deleted_after_release(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])

    # With both executors cordoned, "idle" gets no owner and is deleted at once.
    await api.post(f"{ns_path}/executors/e1/cordon")
    await api.post(f"{ns_path}/executors/e2/cordon")
    await api.post(f"{ns_path}/shards", {"keys": ["idle"]})
    assert (await api.request("DELETE", f"{ns_path}/shards/idle")).status == 204

    # An owned shard is deleted only after its owner has stopped it.
    response = await api.request("DELETE", f"{ns_path}/shards/a")
    assert (response.status, response.body["retiring"]) == (202, True)
    await api.acknowledge_releases(ns_path, "e1")
    assert (await api.get(f"{ns_path}/shards/a")).reason == "shard_not_found"
    assert (await api.request("DELETE", f"{ns_path}/shards/a")).reason == "shard_not_found"
