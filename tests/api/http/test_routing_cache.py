"""`RoutingCache` encodes a routing table once and shares the bytes between requests.

A *variant* is one combination of the client's revision (`after`), the encoding and compression. A
table with more than `INLINE_SHARDS_MAX` shards is built in slices of `SLICE_SHARDS`, while the
state may change. The imported `state_with` builds a state with the one namespace `NS`, whose shards
"0", "1", ... all have owners, and `namespace_of` returns that namespace.
"""

import asyncio
import gzip
import json
import random
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from coordinator.api.http import routing_cache
from coordinator.api.http.routing_cache import EncodedTable, RoutingCache, RoutingCacheKey
from coordinator.core.commands import Applied, CreateNamespace, DeclareShards, ParkShard
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state_machine import NAMESPACES_MAX, ClusterState
from shard_coordinator.routing.table import RoutingTable
from shard_coordinator.wire.protocol import RoutingAnswer
from tests.core import command_builders as cmd
from tests.core.builders import namespace_of, start_handoff, state_with
from tests.core.command_builders import NS

CLUSTER_ID = "cluster"


def state_without_executors(*names: str, shards: int = 0) -> ClusterState:
    """Create these namespaces. They are fixed if `shards` is given, and otherwise open."""
    state = ClusterState()
    for name in names:
        state.apply(
            CreateNamespace(
                namespace=name,
                kind=NamespaceKind.FIXED if shards else NamespaceKind.OPEN,
                shard_count=shards,
                policy=Policy(),
                at_ms=0,
            )
        )
    return state


async def get_table(
    cache: RoutingCache,
    namespace: NamespaceState,
    after: int | None = None,
    *,
    as_msgpack: bool = False,
    as_gzip: bool = False,
) -> EncodedTable:
    variant = RoutingCacheKey(after, as_msgpack, as_gzip)
    return await cache.get(namespace, CLUSTER_ID, variant)


async def test_identical_requests_share_the_same_bytes():
    namespace = state_without_executors("n").namespaces["n"]
    cache = RoutingCache()
    first = await get_table(cache, namespace)
    assert await get_table(cache, namespace) is first
    assert await get_table(cache, namespace, as_msgpack=True) is not first
    assert await get_table(cache, namespace, after=namespace.revision) is not first


async def test_change_invalidates_the_cache():
    state = state_without_executors("n")
    cache = RoutingCache()
    before = await get_table(cache, state.namespaces["n"])
    state.apply(DeclareShards(namespace="n", keys=("a",)))
    after = await get_table(cache, state.namespaces["n"])
    assert json.loads(before.body)["cursor"] != json.loads(after.body)["cursor"]


async def test_number_of_variants_is_bounded(monkeypatch: pytest.MonkeyPatch):
    build = Mock(wraps=routing_cache._build_response)
    monkeypatch.setattr(routing_cache, "_build_response", build)
    namespace = state_without_executors("n").namespaces["n"]
    cache = RoutingCache()
    revisions = range(routing_cache.VARIANTS_MAX + 1)
    for revision in revisions:
        await get_table(cache, namespace, after=revision)
    await get_table(cache, namespace, after=revisions[-1])  # the newest is still cached
    assert build.call_count == len(revisions)
    await get_table(cache, namespace, after=revisions[0])  # the oldest was evicted
    assert build.call_count == len(revisions) + 1


async def test_readers_far_behind_share_one_encoding_of_the_whole_table():
    namespace = state_without_executors("n", shards=2).namespaces["n"]
    cache = RoutingCache()
    # `ring` keeps recent changes. No delta exists for revisions below its `floor`.
    behind = [await get_table(cache, namespace, after) for after in range(namespace.ring.floor)]
    assert len(behind) > 1
    assert len({id(item) for item in behind}) == 1
    assert json.loads(behind[0].body)["kind"] == "snapshot"


async def test_the_number_of_cached_namespaces_is_bounded():
    cache = RoutingCache()
    for number in range(NAMESPACES_MAX + 1):
        namespace = state_without_executors(f"n{number}").namespaces[f"n{number}"]
        await get_table(cache, namespace)
    assert len(cache._entries) <= NAMESPACES_MAX


@pytest.mark.parametrize("is_large", [False, True], ids=["on the event loop", "in a thread"])
async def test_concurrent_requests_share_one_compression(
    monkeypatch: pytest.MonkeyPatch, *, is_large: bool
):
    compress = Mock(wraps=routing_cache._compress)
    monkeypatch.setattr(routing_cache, "_compress", compress)
    monkeypatch.setattr(routing_cache, "COMPRESS_FROM_BYTES", 10)
    if is_large:
        monkeypatch.setattr(routing_cache, "OFF_LOOP_FROM_BYTES", 20)
    namespace = state_without_executors("n", shards=10).namespaces["n"]
    cache = RoutingCache()
    cancelled = asyncio.ensure_future(get_table(cache, namespace, as_gzip=True))
    await asyncio.sleep(0)
    cancelled.cancel()  # one cancellation does not affect the others
    responses = await asyncio.gather(
        *(get_table(cache, namespace, as_gzip=True) for _ in range(10))
    )
    assert len({id(response) for response in responses}) == 1
    assert compress.call_count == 1
    assert gzip.decompress(responses[0].body) == (await get_table(cache, namespace)).body


def cached_bytes(cache: RoutingCache) -> int:
    """Return the size of the finished tables. The cache also holds tasks for unfinished ones."""
    total = 0
    for _, variants in cache._entries.values():
        total += sum(
            len(table.body) for table in variants.values() if isinstance(table, EncodedTable)
        )
    return total


async def test_cache_size_in_bytes_is_bounded(monkeypatch: pytest.MonkeyPatch):
    names = [f"n{number}" for number in range(20)]
    state = state_without_executors(*names, shards=100)
    size = len((await get_table(RoutingCache(), state.namespaces["n0"])).body)
    monkeypatch.setattr(routing_cache, "CACHE_BYTES_MAX", 5 * size)
    cache = RoutingCache()
    for name in names:
        created = await get_table(cache, state.namespaces[name])
        assert await get_table(cache, state.namespaces[name]) is created
        # Five tables fit. The 99 bytes allow for tables that are slightly longer than the first.
        assert cached_bytes(cache) <= 5 * size + 99


def park(state: ClusterState, key: str) -> None:
    assert isinstance(
        state.apply(ParkShard(namespace=NS, key=key, note="", by="", at_ms=0)), Applied
    )


def decode(encoded: EncodedTable, *, as_msgpack: bool = False) -> Any:
    uncompressed = gzip.decompress(encoded.body) if encoded.is_gzip else encoded.body
    return msgspec.msgpack.decode(uncompressed) if as_msgpack else json.loads(uncompressed)


@pytest.mark.parametrize("slice_shards", [1, 7, 40])
@pytest.mark.parametrize("as_gzip", [False, True])
@pytest.mark.parametrize("as_msgpack", [False, True])
async def test_sliced_table_ignores_concurrent_changes(
    monkeypatch: pytest.MonkeyPatch, slice_shards: int, *, as_gzip: bool, as_msgpack: bool
):
    state = state_with(executors=2, shards=200)
    start_handoff(state, "0", target="e2")
    park(state, "1")
    unsliced = decode(await get_table(RoutingCache(), namespace_of(state)))
    # Of the 200 shards, only the parked one has no owner.
    assert len(unsliced["owners"]) == 199
    assert unsliced["moving"] == {"0": "e2"}
    assert unsliced["parked"] == ["1"]

    # Build the same table in slices, one per iteration of the event loop.
    monkeypatch.setattr(routing_cache, "INLINE_SHARDS_MAX", 0)
    monkeypatch.setattr(routing_cache, "SLICE_SHARDS", slice_shards)
    building = asyncio.create_task(
        get_table(RoutingCache(), namespace_of(state), as_msgpack=as_msgpack, as_gzip=as_gzip)
    )
    await asyncio.sleep(0)
    # Park another shard between slices, stopping shortly before the build ends.
    for turn in range(200 // slice_shards - 2):
        await asyncio.sleep(0)
        assert not building.done()
        park(state, str(199 - turn))
    encoded = await building
    assert encoded.is_gzip is as_gzip
    assert decode(encoded, as_msgpack=as_msgpack) == unsliced


async def test_requests_after_a_change_share_the_next_build(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(routing_cache, "INLINE_SHARDS_MAX", 0)
    monkeypatch.setattr(routing_cache, "SLICE_SHARDS", 1)
    state, cache = state_with(executors=2, shards=50), RoutingCache()
    tasks = []
    for key in "01234":
        park(state, key)
        tasks.append(asyncio.ensure_future(get_table(cache, namespace_of(state))))
        for _ in range(2):  # lets the request start, and a build advance
            await asyncio.sleep(0)
    # The first request began a build. The other four arrived during it and share the next one.
    first, *later = await asyncio.gather(*tasks)
    assert decode(first)["parked"] == ["0"]
    assert sorted(decode(later[0])["parked"]) == list("01234")
    assert {id(item) for item in later} == {id(await get_table(cache, namespace_of(state)))}
    assert not cache._building  # no finished build is kept


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(10))
async def test_routers_at_any_cursors_share_builds_and_get_exact_tables(monkeypatch, seed):
    monkeypatch.setattr(routing_cache, "INLINE_SHARDS_MAX", 0)
    monkeypatch.setattr(routing_cache, "SLICE_SHARDS", 2)
    rng, state, cache = random.Random(seed), state_with(executors=8, shards=80), RoutingCache()
    namespace, tables = namespace_of(state), {}
    namespace.ring._names_max = rng.choice([60, 10_000])  # a cursor can drop out while it waits

    def change():
        key, executor = str(rng.randrange(80)), f"e{rng.randint(1, 12)}"
        commands = [
            ParkShard(namespace=NS, key=key, note="", by="", at_ms=0),
            cmd.assign_shards((key, executor)),
            cmd.join(executor),
            cmd.close_incarnation(executor),
        ]
        state.apply(*rng.choices(commands, [8, 8, 2, 1]))
        cursor = f"{CLUSTER_ID}:{namespace.revision}"
        whole = routing_cache._build_response(namespace, cursor, None)
        tables[namespace.revision] = msgspec.json.encode(whole)

    def routes_after(*bodies):
        table = RoutingTable()
        assert all(table.apply(msgspec.json.decode(body, type=RoutingAnswer)) for body in bodies)
        return table.owners(), table.snapshot().parked

    async def catch_up(after):
        revision = namespace.revision
        response = await get_table(cache, namespace, after)
        assert response.revision >= revision
        assert routes_after(tables[after], response.body) == routes_after(tables[response.revision])
        return response

    for _ in range(60):
        change()
    requests = []
    for _ in range(20):
        requests += [asyncio.create_task(catch_up(after)) for after in rng.sample([*tables], 10)]
        change()
        await asyncio.sleep(0)
    assert len({*map(id, await asyncio.gather(*requests))}) <= len(requests) / 4
    assert not cache._building
