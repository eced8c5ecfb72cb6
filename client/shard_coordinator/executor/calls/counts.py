"""Counts the failures of calls that their `Request` does not see, for operators.

A refused call has no `Request`. A timeout and a response that does not fit are known only to the
caller, which reports them. The owner could not infer a timeout: it looks like a cancellation, and a
handler that has blocked the event loop answers before the owner reads of it.
"""

from collections.abc import Container
from typing import Final

from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.link.call_frames import STREAM_SUFFIX, Drop
from shard_coordinator.ownership.request_counts import OTHER_METHOD, RequestCounts


class CallCounts:
    """Adds to one executor's counts, for the shards that it holds."""

    def __init__(self, methods: Container[str], requests: RequestCounts) -> None:
        self._methods: Final = methods
        self._requests: Final = requests

    def count_failure(self, call: Incoming, error: str) -> None:
        """Count a call as failed now. If its handler ends later, that is not counted again."""
        frame, error = call.frame, error.replace("`", "")
        if call.entered is not None:
            call.entered.fail_now(error)
        elif self._requests.is_held(frame.key):
            self._requests.record(frame.key, self._name_of(frame.method), None, error)

    def count_reported(self, drop: Drop, call: Incoming | None) -> None:
        """Count a caller's error. `call` is None if it was answered, and so has been counted."""
        error = drop.error.decode(errors="replace")
        if call is not None:
            self.count_failure(call, error)
        elif self._requests.is_held(drop.key):
            self._requests.record_late_error(drop.key, self._name_of(drop.method), error)

    def _name_of(self, method: str) -> str:
        return method.removesuffix(STREAM_SUFFIX) if method in self._methods else OTHER_METHOD
