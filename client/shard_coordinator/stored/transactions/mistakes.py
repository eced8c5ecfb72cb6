"""Finds the mistakes that a block cannot raise an error for, because they show only later."""

import asyncio
import logging
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.uses import KeyUse

_log: Final = logging.getLogger("shard_coordinator.stored")

_LOG_INTERVAL_S: Final = 60.0
_WATCH_S: Final = 1.0  # longer, and each open WebSocket would keep a copy of its key's value
_CHANGED_AFTERWARDS: Final = (
    "a transaction's copy was changed after its block, and that is not saved; use another block"
)
_SPANS_CALLS: Final = (
    "a block began and ended in different calls, so `shard_state` was not its copy; in FastAPI,"
    " make the dependency `async`"
)

_log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)


def check_copy(use: KeyUse[Entry]) -> None:
    """Warn if the copy of the use's last block has been changed since, and let go of it."""
    is_changed, use.is_copy_changed = use.is_copy_changed, None
    if is_changed is not None and is_changed(use.entry.value):
        _warn("transaction_copy_changed", use.entry.key, _CHANGED_AFTERWARDS)


def check_copy_soon(use: KeyUse[Entry]) -> None:
    """Schedule `check_copy`, unless the use is about to end, which calls it too."""
    if use.is_copy_changed is not None and not use.is_running_write:
        asyncio.get_running_loop().call_later(_WATCH_S, check_copy, use)


def warn_of_other_context(key: str) -> None:
    """Warn of a block that has ended in another context than the one in which it began."""
    _warn("transaction_spans_calls", key, _SPANS_CALLS)


def _warn(event: str, key: str, hint: str) -> None:
    if _log_throttle.allows(lease_now_s(), event):
        _log.warning("%s key=%r hint=%r", event, key, hint)
