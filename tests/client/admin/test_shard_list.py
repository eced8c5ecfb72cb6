"""A list of shards by load begins again if its node loses it, and still has each shard once."""

import pytest

from shard_coordinator.admin import shard_list
from shard_coordinator.errors import Conflict

KEYS = [*"abcdefgh"]


def losing_node(lost_at):
    """Serve pages, and lose the list at these requests. Each new list has the reverse order."""
    order, requests = KEYS[::-1], iter(range(100))

    async def read(size, page):
        if next(requests) in lost_at:
            raise Conflict("start again")
        if page is None:
            order.reverse()
        end = int(page or 0) + size
        return order[end - size : end], str(end) if end < len(order) else None

    return read


async def listed(lost_at, *, sort="load", limit=None, page=None):
    shards = shard_list.each_shard(losing_node(lost_at), str, sort=sort, limit=limit, page=page)
    return "".join([key async for key in shards])


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(shard_list, "PAGE_LIMIT", 2)


@pytest.mark.parametrize(
    ("lost_at", "limit", "expected"),
    [([], None, "abcdefgh"), ([1], None, "abhgfedc"), ([1, 3], None, "abhgcdef"), ([1], 3, "abh")],
)
async def test_each_shard_comes_once(lost_at, limit, expected):
    assert await listed(lost_at, limit=limit) == expected


@pytest.mark.parametrize(
    ("lost_at", "options"), [(range(1, 100, 2), {}), ([1], {"page": "2"}), ([1], {"sort": None})]
)
async def test_a_list_that_cannot_be_completed_raises(lost_at, options):
    with pytest.raises(Conflict):
        await listed(lost_at, **options)
