"""Reads a large heartbeat in slices, and drops the entries that can have no effect.

A heartbeat is recorded in one step, at a cost that follows its number of keys. There is room for a
million, whatever the size of the namespace. But a key that the namespace does not have can only be
a stray, and the leader tracks only `STRAYS_MAX` of those, so further ones are dropped here. In a
recovery, none is dropped: every key is then a claim, which must be adopted or rejected.
"""

from collections import Counter
from typing import Any, Final

from coordinator.api.dispatch.context import BaseContext
from coordinator.api.http.problems import ApiError
from coordinator.api.http.query import check_keys
from coordinator.api.http.sliced_decoding import decode_in_slices
from coordinator.core.model.reports import HeartbeatRequest
from coordinator.core.ownership.trackers.strays import STRAYS_MAX

_CHECKED: Final = frozenset({"shards", "last_held"})
_BY_SHARD: Final = _CHECKED | {
    "memory",
    "starting",
    "stopping",
    "connected",
    "busy",
    "waiting",
    "failing",
}
"""The fields that list shards, and have no limit of their own."""


class LargeHeartbeatReader:
    """Reads the body of one request."""

    def __init__(self, ctx: BaseContext) -> None:
        self._ctx = ctx
        self._unknown_by_field: Counter[str] = Counter()

    async def read(self, record: type[HeartbeatRequest]) -> HeartbeatRequest:
        """Return the body, or raise `ApiError`."""
        ctx = self._ctx
        body: HeartbeatRequest = await decode_in_slices(
            record, ctx.headers, ctx.payload, self._keep
        )
        if max(self._unknown_by_field.values(), default=0) > STRAYS_MAX and self._is_recovering():
            raise ApiError("recovering", "a recovery began while the heartbeat was read; retry")
        return body

    def _is_recovering(self) -> bool:
        ctx = self._ctx
        return ctx.app.leader.heartbeats.is_recovering(ctx.namespace_name, ctx.received_at)

    def _keep(self, field: str, part: Any) -> Any:
        if field in _CHECKED:
            check_keys(field, part)
        if field not in _BY_SHARD or self._is_recovering():
            return part
        namespace = self._ctx.app.store.state.namespaces.get(self._ctx.namespace_name)
        shards = () if namespace is None else namespace.shards
        kept = part if isinstance(part, dict) else dict.fromkeys(part)
        unknown = [key for key in kept if key not in shards]
        for key in unknown[max(0, STRAYS_MAX - self._unknown_by_field[field]) :]:
            del kept[key]
        self._unknown_by_field[field] += len(unknown)
        return kept
