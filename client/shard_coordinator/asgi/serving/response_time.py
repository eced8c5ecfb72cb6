"""Splits the CPU of unknown threads among the shards by how long their responses take.

A handler may compute in a pool of its own, or in a native library's threads. No hook sees that
work. Split like the event loop's overhead, it would follow the number of requests, and a key with
few large ones would look idle. Response time is a better estimate, although it includes waits.
"""

from typing import Final

from shard_coordinator.ownership.load import Busy, LoadRecorder
from shard_coordinator.ownership.shard import Shard


class ResponseTime(Busy):
    """Open while one of a shard's requests has no response yet."""

    __slots__ = ("unknown_threads",)

    _is_response_time = True

    def __init__(self, recorder: LoadRecorder, shard: Shard) -> None:
        super().__init__(recorder, (shard.namespace, shard.key))
        self.unknown_threads: Final = recorder._unknown_threads  # noqa: SLF001 - part of the kit
        """Requests need to be timed only while these are busy."""
