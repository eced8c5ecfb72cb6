"""A host in all namespaces."""

from typing import Literal

from msgspec import Struct

from coordinator.core.queries.drains import Result
from shard_coordinator.views import DrainView

HostState = Literal["active", "blocked", "draining", "drained"]


class HostInNamespace(Struct, frozen=True, kw_only=True):
    """A host's part in one namespace."""

    namespace: str  #: Namespace name.
    executors: list[str]  #: Names of its executors on the host.
    shards: int  #: Number of shards that they own.
    drain: DrainView | None  #: The host's drain in this namespace.


class HostSummary(Struct, frozen=True, kw_only=True):
    """A host, with the totals of its drains in all namespaces."""

    host: str  #: Host name.
    state: HostState  #: As for a drain, or `active` if one of its namespaces has no drain of it.
    result: Result  #: As for a drain: the worst result, or `pending` while the host is `active`.
    shards_left: int  #: Number of shards on the host.
    shards_moved: int  #: Number of shards moved so far.
    shards_lost: int  #: Number of shards whose state may be lost.
    shards_starting: int  #: Number of moved shards that are not yet confirmed to run.
    shards_failing: int  #: Number of moved shards that fail now.
    shards_failed_once: int  #: Number of moved shards whose single failure does not count.
    warnings: list[str]  #: The drains' warnings, each after the name of its namespace.
    namespaces: list[HostInNamespace]  #: Those with executors on it, or with shards moved off it.
