"""The rates, errors and latencies of the requests that shards serve."""

from msgspec import Struct


class _RunningRequests(Struct, frozen=True, kw_only=True):
    """A field that is given by keyword, so that the subclasses' fields keep their positions."""

    running: int = 0  #: Requests that have had no response for a second, and still run.


class RequestsView(_RunningRequests, frozen=True):
    """The requests of about the last minute."""

    window_s: float = 0.0  #: The period that these figures cover.
    per_s: float = 0.0  #: Requests per second.
    errors: int = 0  #: How many of them have failed.
    error_ratio: float | None = None  #: Their share; null without requests.
    mean_s: float | None = None
    """The mean latency, or the mean age of a shard's `running` requests if that is higher; null if
    none has a duration, as long polls and streams do not."""
    max_s: float | None = None  #: The highest latency or age.
    median_shard_s: float | None = None
    """The mean latency of the executor's median shard. One slow shard does not raise it."""


class ShardRequestsView(RequestsView, frozen=True):
    """The requests of one of an executor's slowest or most failing shards."""

    key: str = ""  #: Shard key.
    executor: str = ""  #: Its owner.
    last_error: str = ""  #: The last error in this period, up to 256 characters.


class ExecutorRequestsView(RequestsView, frozen=True):
    """The requests of all shards of an executor."""

    slowest: ShardRequestsView | None = None  #: Its shard with the highest mean latency.
    most_failing: ShardRequestsView | None = None  #: Its shard with the most errors, if any has.
    shards: list[ShardRequestsView] = []
    """Its most failing shards, then its slowest. Only the view of a single executor has them."""
    streams: int = 0  #: Its open streams of `Router.stream`.
