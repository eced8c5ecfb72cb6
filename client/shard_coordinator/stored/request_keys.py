"""The keys that a request has used, whose changes must be saved before it may report success."""

# ruff: noqa: SLF001 - public attributes of `StoredValue` would have to be kept

import contextvars
from collections.abc import Awaitable
from typing import Any, Final

from shard_coordinator.stored import calls
from shard_coordinator.stored.entries import Phase
from shard_coordinator.stored.values import StoredValue

_PRUNE_AT: Final = 1024

request_keys: Final = contextvars.ContextVar["RequestKeys | None"]("request_keys", default=None)
"""Set for a request whose response waits, and thus for its tasks and threads."""


class RequestKeys:
    """The request's own key, if it has one, and those of its `Stored.use` blocks.

    The request runs inside this context manager.
    """

    __slots__ = ("_further", "_is_closed", "_own", "_prune_at", "_token")

    def __init__(self, own: StoredValue[Any] | None) -> None:
        self._own = own
        self._further: list[StoredValue[Any]] = []
        self._prune_at = _PRUNE_AT
        self._is_closed = False

    def __enter__(self) -> None:
        self._token = request_keys.set(self)

    def __exit__(self, *_error: object) -> None:
        request_keys.reset(self._token)
        self._is_closed, self._own, self._further = True, None, []  # its tasks may go on

    def add(self, value: StoredValue[Any]) -> None:
        """Record the key of a block."""
        if self._is_closed:
            return
        if len(self._further) >= self._prune_at:
            self._prune()
        self._further.append(value)

    def _prune(self) -> None:
        """Keep one use of each key, and let go of the values that have left memory."""
        last = {value._use.entry: value for value in self._further}
        self._further = [value for entry, value in last.items() if entry.phase is not Phase.DROPPED]
        self._prune_at = max(_PRUNE_AT, 2 * len(self._further))

    def save(self) -> Awaitable[None]:
        """Return once the store has the keys' changes. Raises what `StoredValue.save` raises."""
        uses = []
        if (own := self._own) is not None:
            own._require_unassigned()
            uses.append((own._cache, own._use))
        for value in self._further:
            # A handler that has caught a block's conflict may have tried again in another block.
            entry = value._use.entry
            if entry.phase is not Phase.ENDED or value._failure is not entry.error:
                uses.append((value._cache, value._use))
        return calls.save_for_response(uses)

    def cancel_request(self) -> None:
        """Cancel the handler, if it still runs."""
        if self._own is not None:
            self._own._use.interrupt()
