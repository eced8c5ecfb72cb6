"""Encodes each routing table or delta once, and shares the bytes among all clients.

Routers that return after a failure all have different cursors, and the revision keeps changing, so
a cache alone would share nothing. But a delta has the current row of each key that changed, and is
therefore also right for any later cursor. Requests for deltas of a similar size thus share one
build, which starts from the oldest of their cursors.
"""

import asyncio
import gzip
import io
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from coordinator.api.http.encoding import JSON, MSGPACK, ChunkedEncoder, encode
from coordinator.api.http.pacer import ResponsePacer, size_class
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.routing import DeltaSlices, RoutingRows, changes_after, snapshot_slices
from coordinator.core.state_machine import NAMESPACES_MAX
from shard_coordinator._support.tasks import shielded
from shard_coordinator.wire.protocol import RoutedExecutor, RoutingAnswer

COMPRESS_FROM_BYTES: Final = 1024
"""Only bodies above this size are compressed. For smaller ones it saves less than a packet."""
OFF_LOOP_FROM_BYTES: Final = 64 << 10
"""The size from which bodies are compressed in a thread. At about 100 MB/s, smaller ones take under
1 ms."""
INLINE_SHARDS_MAX: Final = 5_000
"""The largest table or delta built in one loop iteration (5 ms). A million shards would block the
loop for seconds and cause an election."""
SLICE_SHARDS: Final = 1_000
"""Shards encoded per loop iteration for larger tables. They take 2 ms, because few are in the CPU
cache."""
VARIANTS_MAX: Final = 256
"""Cached responses per revision. Most clients share a few cursors."""
CACHE_BYTES_MAX: Final = 128 << 20
"""Size limit of the cache: enough for two tables of a million shards and many deltas."""


@dataclass(frozen=True, slots=True)
class EncodedTable:
    """The body of a routing response."""

    body: bytes
    is_gzip: bool
    revision: int
    """The revision encoded. The namespace may have advanced during a slow build."""

    def headers(self, *, is_msgpack: bool) -> dict[str, str]:
        """Return the headers that describe the encoding."""
        headers = {
            "Content-Type": MSGPACK if is_msgpack else JSON,
            "Vary": "Accept, Accept-Encoding",
        }
        return headers | {"Content-Encoding": "gzip"} if self.is_gzip else headers


def accepts_gzip(headers: Mapping[str, str]) -> bool:
    """Return whether the client accepts gzip."""
    return "gzip" in headers.get("Accept-Encoding", "")


class RoutingCacheKey(NamedTuple):
    """The cache key of a response within one revision."""

    after: int | None
    """The client's revision, or None for the full table."""
    as_msgpack: bool
    as_gzip: bool


_Group = tuple[NamespaceState, str, RoutingCacheKey]
"""Requests that can share a build: their namespace, cluster id and variant, with a size class in
place of the revision."""


@dataclass(slots=True)
class _Build:
    """A response that is built in slices."""

    afters: set[int | None]
    """The revisions of the clients that it is for."""
    revision: int | None = None
    """The revision being encoded. It is None until the build begins."""
    task: asyncio.Task[EncodedTable] = field(init=False)


class RoutingCache:
    """The encoded responses for each namespace's latest revision."""

    def __init__(self, pacer: ResponsePacer | None = None) -> None:
        self._pacer = pacer or ResponsePacer()
        self._entries: dict[
            str, tuple[str, dict[RoutingCacheKey, EncodedTable | asyncio.Task[EncodedTable]]]
        ] = {}
        self._bytes = 0
        """Bytes added since the cache was last cleared: an upper bound on its size."""
        self._building: dict[_Group, _Build] = {}
        """Each group's newest build. At most one runs, and one waits for it."""

    async def get(
        self, namespace: NamespaceState, cluster_id: str, variant: RoutingCacheKey
    ) -> EncodedTable:
        """Return a table that is at least as recent as this call."""
        table = self.get_nowait(namespace, cluster_id, variant)
        if isinstance(table, EncodedTable):
            return table
        # One client's disconnect must not cancel the shared work.
        return await shielded(table or self._join_build(namespace, cluster_id, variant))

    def get_nowait(
        self, namespace: NamespaceState, cluster_id: str, variant: RoutingCacheKey
    ) -> EncodedTable | asyncio.Task[EncodedTable] | None:
        """Return the current table, the task that compresses it, or None if it needs a build."""
        variant = _available(namespace, variant)
        name, cursor = namespace.info.name, f"{cluster_id}:{namespace.revision}"
        table = self._variants_at(name, cursor).get(variant)
        if table is not None:
            return table
        if variant.after is None:
            rows = len(namespace.shards) + len(namespace.executors)
        else:
            rows = namespace.ring.size_since(variant.after)
        if rows > INLINE_SHARDS_MAX or not self._pacer.take(rows):
            return None
        plain = encode(
            _build_response(namespace, cursor, variant.after), as_msgpack=variant.as_msgpack
        )
        table = _finish(plain, namespace.revision, as_gzip=variant.as_gzip)
        self._reserve(name, cursor, len(plain))[variant] = table
        return table

    def _join_build(
        self, namespace: NamespaceState, cluster_id: str, variant: RoutingCacheKey
    ) -> asyncio.Task[EncodedTable]:
        after = _available(namespace, variant).after
        size = None if after is None else size_class(namespace.ring.size_since(after))
        group = namespace, cluster_id, variant._replace(after=size)
        newest = self._building.get(group)
        if newest is not None:
            if newest.revision is None:
                newest.afters.add(after)
            if after in newest.afters and newest.revision in (None, namespace.revision):
                return newest.task
        build = self._building[group] = _Build({after})
        running = None if newest is None else newest.task
        build.task = asyncio.create_task(self._run_build(group, build, running))
        return build.task

    async def _run_build(
        self, group: _Group, build: _Build, running: asyncio.Task[EncodedTable] | None
    ) -> EncodedTable:
        namespace, cluster_id, variant = group
        try:
            if running is not None:
                await asyncio.wait({running})
            await self._pacer.wait("routes", SLICE_SHARDS + len(namespace.executors))
            revision = build.revision = namespace.revision
            cursor = f"{cluster_id}:{revision}"
            oldest = min((after for after in build.afters if after is not None), default=None)
            variant = _available(namespace, variant._replace(after=oldest))
            chunks = await _encode_in_slices(namespace, cursor, variant, self._pacer)
            table = await asyncio.to_thread(_join, chunks, revision, as_gzip=variant.as_gzip)
        finally:
            if self._building.get(group) is build:
                del self._building[group]
        if namespace.revision == revision:
            self._reserve(namespace.info.name, cursor, len(table.body))[variant] = table
        return table

    def _variants_at(
        self, name: str, cursor: str
    ) -> dict[RoutingCacheKey, EncodedTable | asyncio.Task[EncodedTable]]:
        """Return a namespace's responses at this cursor, dropping those at any other."""
        if self._entries.get(name, ("",))[0] != cursor:
            if len(self._entries) >= NAMESPACES_MAX:
                self._entries.clear()  # some entries belong to deleted namespaces
            self._entries[name] = (cursor, {})
        return self._entries[name][1]

    def _reserve(
        self, name: str, cursor: str, size: int
    ) -> dict[RoutingCacheKey, EncodedTable | asyncio.Task[EncodedTable]]:
        """Evict entries to make room for `size` bytes, then return `_variants_at`."""
        self._bytes += size
        if self._bytes > CACHE_BYTES_MAX:
            self._bytes = size
            self._entries.clear()
        variants = self._variants_at(name, cursor)
        if len(variants) >= VARIANTS_MAX:
            variants.pop(next(iter(variants)))
        return variants


def _available(namespace: NamespaceState, variant: RoutingCacheKey) -> RoutingCacheKey:
    """Return the variant, or that of the full table if the client is too far behind for a delta."""
    if variant.after is not None and variant.after < namespace.ring.floor:
        return variant._replace(after=None)
    return variant


def _finish(
    plain: bytes, revision: int, *, as_gzip: bool
) -> EncodedTable | asyncio.Task[EncodedTable]:
    """Return the table, or a task if compressing it would block the loop."""
    if as_gzip and len(plain) >= OFF_LOOP_FROM_BYTES:
        return asyncio.create_task(asyncio.to_thread(_join, [plain], revision, as_gzip=True))
    return _join([plain], revision, as_gzip=as_gzip and len(plain) > COMPRESS_FROM_BYTES)


def _join(chunks: Iterable[bytes], revision: int, *, as_gzip: bool) -> EncodedTable:
    if not as_gzip:
        buffer = io.BytesIO()
        buffer.writelines(chunks)  # `join` would hold all chunks and the result at once
        return EncodedTable(buffer.getvalue(), is_gzip=False, revision=revision)
    return EncodedTable(_compress(chunks), is_gzip=True, revision=revision)


def _compress(chunks: Iterable[bytes]) -> bytes:
    buffer = io.BytesIO()
    with gzip.GzipFile(fileobj=buffer, mode="wb", compresslevel=1, mtime=0) as file:
        file.writelines(chunks)
    return buffer.getvalue()


async def _encode_in_slices(
    namespace: NamespaceState, cursor: str, variant: RoutingCacheKey, pacer: ResponsePacer
) -> Iterable[bytes]:
    """Encode a consistent view of a table or delta, at most one slice per loop iteration."""
    executors = {
        name: _routed_executor(namespace, record) for name, record in namespace.executors.items()
    }
    slices: Iterable[RoutingRows]
    if variant.after is None:
        slices, named = snapshot_slices(namespace, SLICE_SHARDS), set(executors)
    else:
        entries = namespace.ring.entries_since(variant.after)
        slices = DeltaSlices(namespace, entries, SLICE_SHARDS)
        named = set(chain.from_iterable(map(attrgetter("executors"), entries)))
    response = RoutingAnswer(
        kind="snapshot" if variant.after is None else "delta",
        cursor=cursor,
        executors={},
        owners={},
        moving={},
        parked=[],
        park_causes={},
        removed=[],
    )
    owners = ChunkedEncoder(as_msgpack=variant.as_msgpack)
    for rows in slices:
        owners.add(rows.owners)
        response.moving.update(rows.moving)
        response.parked.extend(rows.parked)
        response.park_causes.update(rows.parked)
        if response.kind == "delta":
            response.removed.extend(rows.ownerless)
            named.update(map(itemgetter(0), rows.owners.values()), rows.moving.values())
        await asyncio.sleep(0)
        await pacer.wait("routes", SLICE_SHARDS)
    response.executors.update((name, executors[name]) for name in sorted(named & executors.keys()))
    return owners.finish(response, "owners")


def _build_response(namespace: NamespaceState, cursor: str, after: int | None) -> RoutingAnswer:
    table = changes_after(namespace, after)
    return RoutingAnswer(
        kind="snapshot" if table.is_snapshot else "delta",
        cursor=cursor,
        executors={
            executor: _routed_executor(namespace, record)
            for executor, record in table.executors.items()
        },
        owners=table.owners,
        moving=table.moving,
        parked=[*table.parked],
        park_causes={**table.parked},
        removed=table.removed,
    )


def _routed_executor(namespace: NamespaceState, record: Executor) -> RoutedExecutor:
    return RoutedExecutor(
        address=record.profile.address,
        host=record.profile.host,
        zone=record.profile.zone,
        status=namespace.status_of(record),
        call_address=record.profile.call_address,
    )
