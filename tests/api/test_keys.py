"""Shard keys in the query string, and the order in which numbered shards are listed.

Many HTTP clients remove `.` and `..` from paths. So a route also accepts `-` in place of the key,
with the real key in `?shard=`. `api` is a client of a real node that the tests share.
"""

from urllib.parse import quote

import pytest

from tests.api.client import ApiClient

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize("key", [".", "..", "a/b &+é"])
async def test_a_key_may_be_in_the_query(api: ApiClient, key):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "-")  # a real shard named "-" must not be returned instead
    for route in ("-/owner", "-/owner", "-"):  # the second lookup can take the fast path
        assert (await api.get(f"{ns_path}/shards/{route}?shard={quote(key)}")).body["key"] == key
    # A key in both the path and the query is rejected.
    response = await api.get(f"{ns_path}/shards/a/owner?shard={quote(key)}")
    assert response.reason == "invalid"


@pytest.mark.parametrize(
    ("route", "message"),
    [("/owner", "key is empty"), ("-/owner?shard=", "must be 1 to"), ("-?shard=%ff", "not UTF-8")],
)
async def test_an_invalid_key_is_explained(api: ApiClient, route, message):
    ns_path = await api.create_namespace()
    assert message in (await api.get(f"{ns_path}/shards/{route}")).body["detail"]


async def test_fixed_shards_are_paged_in_numeric_order(api: ApiClient):
    ns_path = await api.create_namespace(kind="fixed", shard_count=12)
    keys, page = [], ""
    while page is not None:
        body = (await api.get(f"{ns_path}/shards?limit=5&page={page}")).body
        keys += [shard["key"] for shard in body["shards"]]
        page = body["next_page"]
    assert keys == [str(number) for number in range(12)]
