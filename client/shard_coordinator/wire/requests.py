"""The part of a heartbeat that describes the requests which the executor's shards have served."""

from msgspec import Struct


class RequestTotals(Struct, frozen=True, omit_defaults=True):
    """The requests of one method since the process started."""

    count: int
    errors: int = 0
    timed: int = 0  # those that have a duration
    total_s: float = 0.0


class RecentRequests(Struct, frozen=True, omit_defaults=True):
    """The requests of an executor or a shard in the report's window."""

    count: int
    errors: int = 0
    timed: int = 0
    total_s: float = 0.0
    max_s: float = 0.0
    error: str = ""  # the last one
    running: int = 0  # those without a response after a second; they are not in `count`


class RequestsReport(Struct, frozen=True, omit_defaults=True):
    """An executor's requests. Its size does not depend on the number of shards."""

    window_s: float
    recent: RecentRequests
    median_shard_s: float | None = None  # the median of the shards' mean durations
    shards: dict[str, RecentRequests] = {}  # the slowest and the most failing, by key
    methods: dict[str, RequestTotals] = {}
    streams: int = 0  # that are open
