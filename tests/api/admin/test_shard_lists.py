"""The route that lists shards: a shard that exists throughout a list is on exactly one page.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors.
"""

import asyncio
import random
from collections import Counter
from functools import partial
from unittest.mock import Mock

import pytest

from coordinator.api.admin import shard_pages
from coordinator.api.app import APP_CONTEXT
from coordinator.api.http import listings
from coordinator.api.http.page_tokens import KeyPosition
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import build_shard_report, create_namespace_with_e1_and_e2

pytestmark = pytest.mark.asyncio(loop_scope="session")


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


@pytest.mark.heavy
@pytest.mark.parametrize("query", ["sort=key", "sort=load", "executor=e1", "state=owned"])
async def test_a_large_listing_does_not_block_the_loop(api: ApiClient, monkeypatch, query):
    keys = [f"k{number:03}" for number in range(120)]
    ns_path = await api.create_namespace(lease_ttl_s=300)  # e1 sends no further heartbeat
    await api.join(ns_path, "e1")
    await asyncio.gather(*(api.look_up_owner(ns_path, key) for key in keys))
    turn, scanned_by_turn, matching = 0, Counter(), shard_pages._matching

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

    monkeypatch.setattr(shard_pages, "SCAN_SHARDS", 10)
    monkeypatch.setattr(shard_pages, "_matching", count_scanned)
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


@pytest.mark.parametrize(
    ("query", "is_kept", "scans"),
    [
        ("sort=key", True, 2),
        ("sort=load", True, 2),
        ("state=vacant", True, 2),
        ("sort=key", False, 10),
    ],
)
async def test_later_pages_share_one_scan(api: ApiClient, monkeypatch, query, is_kept, scans):
    ns_path, keys = await api.create_namespace(), [f"k{number:02}" for number in range(20)]
    await api.post(f"{ns_path}/shards", {"keys": keys})
    scan = Mock(wraps=shard_pages._scan)
    monkeypatch.setattr(shard_pages, "_scan", scan)
    monkeypatch.setattr(listings, "SLICE_KEYS", 3)
    if not is_kept:  # as if each page came from another leader
        monkeypatch.setattr(listings.Listings, "keep", lambda *_, **__: listings.Listing())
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
    keep = partial(listings.Listings().keep, oldest=0, current=0)
    first, second = keep("a"), keep("b")
    assert keep("a") is first
    keep("c")
    assert keep("a") is first
    monkeypatch.setattr(listings, "IDLE_S", 0.0)
    renewed = keep("b")
    assert renewed is not second
    await asyncio.sleep(0.001)  # its timer is due earlier
    assert keep("b") is not renewed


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


@pytest.fixture
def changing_loads(monkeypatch):
    """Each scan finds other loads."""
    rng = random.Random(0)
    monkeypatch.setattr(shard_pages, "_load_order", lambda _soft, shard: (rng.random(), shard.key))


async def declare(api, count):
    ns_path, keys = await api.create_namespace(), [f"k{number:02}" for number in range(count)]
    await api.post(f"{ns_path}/shards", {"keys": keys})
    return ns_path, keys


@pytest.mark.heavy
@pytest.mark.usefixtures("changing_loads")
@pytest.mark.parametrize("query", ["sort=key", "sort=load"])
async def test_readers_that_overlap_each_get_every_lasting_shard_once(api: ApiClient, query):
    ns_path, keys = await declare(api, 12)
    readers = [([], "") for _ in range(listings.LISTINGS_MAX + 1)]
    for turn in range(len(readers) + 12):  # one more reader begins in each turn
        await api.post(f"{ns_path}/shards", {"keys": [f"new{turn}"]})
        await api.request("DELETE", f"{ns_path}/shards/new{turn - 2}")
        for number, (seen, page) in enumerate(readers[: turn + 1]):
            if page is not None:
                found, following = await read_page(api, ns_path, page, query)
                readers[number] = seen + found, following
    for seen, page in readers:
        assert (sorted(key for key in seen if key in keys), page) == (keys, None)


@pytest.mark.usefixtures("changing_loads")
async def test_a_repeated_request_for_a_page_by_load_gets_the_same_shards(api: ApiClient):
    ns_path, _ = await declare(api, 6)
    _, page = await read_page(api, ns_path, "", "sort=load")
    while page is not None:
        answers = await asyncio.gather(*(read_page(api, ns_path, page, "sort=load") for _ in "ab"))
        assert answers == [await read_page(api, ns_path, page, "sort=load")] * 2
        page = answers[0][1]


@pytest.mark.parametrize("query", ["sort=key", "sort=load"])
async def test_a_list_continues_if_its_first_page_is_deleted_during_the_scan(
    api: ApiClient, monkeypatch, query
):
    (ns_path, keys), scan = await declare(api, 5), shard_pages._scan

    async def scan_and_delete(ctx):
        async for shards in scan(ctx):
            yield shards
        for key in keys[:2]:
            await api.request("DELETE", f"{ns_path}/shards/{key}")

    monkeypatch.setattr(shard_pages, "_scan", scan_and_delete)
    assert await read_from(api, ns_path, "", query) == keys[2:]


@pytest.mark.parametrize("lost_after", [1, 2, 3])
async def test_a_lost_list_by_load_continues_if_the_same_shards_come_first(
    api, node, monkeypatch, lost_after
):
    (ns_path, keys), listed, page = await declare(api, 8), [], ""
    monkeypatch.setattr(shard_pages, "SLICE_KEYS", 3)
    for _ in range(lost_after):
        found, page = await read_page(api, ns_path, page, "sort=load")
        listed += found
    monkeypatch.setattr(node.app[APP_CONTEXT], "load_lists", listings.LoadLists())
    # The order changes among the shards that were read, and among the others.
    order = [*reversed(listed), *reversed(keys[len(listed) :])]
    monkeypatch.setattr(shard_pages, "_load_order", lambda _, one: (order.index(one.key), one.key))
    found, page = await read_page(api, ns_path, page, "sort=load")
    expected = order[len(listed) :]
    order.reverse()  # the node now keeps the list again
    assert found + (await read_from(api, ns_path, page, "sort=load") if page else []) == expected


@pytest.mark.parametrize("cause", ["other node", "other filter", "idle", "many lists", "many keys"])
async def test_a_list_by_load_that_cannot_continue_says_so(api, node, monkeypatch, cause):
    (ns_path, _), query = await declare(api, 8), "sort=load"
    app = node.app[APP_CONTEXT]
    monkeypatch.setattr(app, "load_lists", listings.LoadLists())
    limits = {"idle": "LOAD_IDLE_S", "many lists": "LOAD_LISTS_MAX", "many keys": "LOAD_KEYS_MAX"}
    _, page = await read_page(api, ns_path, "", query)
    if cause in limits:
        monkeypatch.setattr(listings, limits[cause], 0 if cause == "idle" else 1)
    _, page = await read_page(api, ns_path, page, query)
    if cause.startswith("many"):
        assert len(await read_from(api, ns_path, "", query)) == 8
    elif cause == "other node":
        app.load_lists = listings.LoadLists()
    elif cause == "other filter":
        query += "&state=vacant"
    monkeypatch.setattr(shard_pages, "_load_order", lambda _, one: (-int(one.key[1:]), one.key))
    response = await api.get(f"{ns_path}/shards?{query}&page={page}")
    assert (response.status, response.reason) == (409, "conflict")
    assert "start again" in response.body["detail"]


async def test_a_list_by_key_that_began_on_another_node_uses_no_older_state(api, node):
    ns_path, keys = await declare(api, 6)
    await read_from(api, ns_path, "")  # leaves a listing behind
    await api.post(f"{ns_path}/shards", {"keys": ["z"]})
    revision = node.store.state.namespaces[namespace_name(ns_path)].revision
    assert await read_from(api, ns_path, KeyPosition(keys[1], revision)) == [*keys[2:], "z"]
    response = await api.get(f"{ns_path}/shards?page={KeyPosition(keys[1], revision + 1000)}")
    assert (response.status, response.reason) == (503, "recovering")


async def test_the_shards_of_a_fixed_namespace_are_paged_by_number(api: ApiClient):
    ns_path = await api.create_namespace(kind="fixed", shard_count=12)
    assert await read_from(api, ns_path, "") == [*map(str, range(12))]


async def test_a_token_of_a_list_by_load_does_not_continue_one_by_key(api: ApiClient):
    ns_path, _ = await declare(api, 4)
    _, page = await read_page(api, ns_path, "", "sort=load")
    assert "sort=load" in (await api.get(f"{ns_path}/shards?page={page}")).body["detail"]
