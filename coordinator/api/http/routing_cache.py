"""Encodes each routing table or delta once, and shares the bytes among all clients."""

import asyncio
import gzip
import io
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from coordinator.api.http.encoding import JSON, MSGPACK, ChunkedEncoder, encode
from coordinator.api.schemas.data_plane import RoutedExecutor, RoutingResponse
from coordinator.core.model.types import Executor
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.state.routing import changes_after, snapshot_slices
from coordinator.core.state_machine import NAMESPACES_MAX

COMPRESS_FROM_BYTES: Final = 1024
"""Only bodies above this size are compressed. For smaller ones it saves less than a packet."""
OFF_LOOP_FROM_BYTES: Final = 64 << 10
"""The size from which bodies are compressed in a thread. At about 100 MB/s, smaller ones take under
1 ms."""
INLINE_SHARDS_MAX: Final = 5_000
"""The largest table built in one loop iteration (5 ms). A million shards would block the loop for
seconds and cause an election."""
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


class RoutingCache:
    """The encoded responses for each namespace's latest revision."""

    def __init__(self) -> None:
        self._entries: dict[
            str, tuple[str, dict[RoutingCacheKey, EncodedTable | asyncio.Task[EncodedTable]]]
        ] = {}
        self._bytes = 0
        """Bytes added since the cache was last cleared: an upper bound on its size."""
        self._building: dict[
            tuple[NamespaceState, RoutingCacheKey], asyncio.Task[EncodedTable]
        ] = {}
        """Full tables being built: one per variant, however quickly revisions change."""

    async def get(
        self, namespace: NamespaceState, cluster_id: str, variant: RoutingCacheKey
    ) -> EncodedTable:
        """Return a table that is at least as recent as this call."""
        revision = namespace.revision
        while True:  # repeats if the running build started before the last change
            table = self.get_nowait(namespace, cluster_id, variant)
            if not isinstance(table, EncodedTable):
                # One client's disconnect must not cancel the shared build.
                table = await asyncio.shield(table)
            if table.revision >= revision:
                return table

    def get_nowait(
        self, namespace: NamespaceState, cluster_id: str, variant: RoutingCacheKey
    ) -> EncodedTable | asyncio.Task[EncodedTable]:
        """Return the current table, or the task that builds it if that is slow."""
        if variant.after is not None and variant.after < namespace.ring.floor:
            variant = variant._replace(after=None)  # too far behind for a delta
        name, cursor = namespace.info.name, f"{cluster_id}:{namespace.revision}"
        table = self._variants_at(name, cursor).get(variant)
        if table is not None:
            return table
        if variant.after is None and len(namespace.shards) > INLINE_SHARDS_MAX:
            if (namespace, variant) not in self._building:
                build = self._build_full_table(namespace, cluster_id, variant)
                self._building[namespace, variant] = asyncio.create_task(build)
            return self._building[namespace, variant]
        plain = encode(
            _build_response(namespace, cursor, variant.after), as_msgpack=variant.as_msgpack
        )
        table = _finish(plain, namespace.revision, as_gzip=variant.as_gzip)
        self._reserve(name, cursor, len(plain))[variant] = table
        return table

    async def _build_full_table(
        self, namespace: NamespaceState, cluster_id: str, variant: RoutingCacheKey
    ) -> EncodedTable:
        name, revision = namespace.info.name, namespace.revision
        cursor = f"{cluster_id}:{revision}"
        try:
            chunks = await _encode_in_slices(namespace, cursor, as_msgpack=variant.as_msgpack)
            table = await asyncio.to_thread(_join, chunks, revision, as_gzip=variant.as_gzip)
        finally:
            del self._building[namespace, variant]
        if namespace.revision == revision:
            self._reserve(name, cursor, len(table.body))[variant] = table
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
    namespace: NamespaceState, cursor: str, *, as_msgpack: bool
) -> Iterable[bytes]:
    """Encode a consistent view of the full table, one slice per loop iteration."""
    executors = {
        name: _routed_executor(namespace, record)
        for name, record in sorted(namespace.executors.items())
    }
    response = RoutingResponse(
        kind="snapshot",
        cursor=cursor,
        executors=executors,
        owners={},
        moving={},
        parked=[],
        removed=[],
    )
    owners = ChunkedEncoder(as_msgpack=as_msgpack)
    for rows in snapshot_slices(namespace, SLICE_SHARDS):
        owners.add(rows.owners)
        response.moving.update(rows.moving)
        response.parked.extend(rows.parked)
        await asyncio.sleep(0)
    return owners.finish(response, "owners")


def _build_response(namespace: NamespaceState, cursor: str, after: int | None) -> RoutingResponse:
    table = changes_after(namespace, after)
    return RoutingResponse(
        kind="snapshot" if table.is_snapshot else "delta",
        cursor=cursor,
        executors={
            executor: _routed_executor(namespace, record)
            for executor, record in table.executors.items()
        },
        owners=table.owners,
        moving=table.moving,
        parked=table.parked,
        removed=table.removed,
    )


def _routed_executor(namespace: NamespaceState, record: Executor) -> RoutedExecutor:
    return RoutedExecutor(
        address=record.profile.address,
        host=record.profile.host,
        zone=record.profile.zone,
        status=namespace.status_of(record),
    )
