"""Namespaces, with their alarms and the state of their pools."""

from msgspec import Struct

from shard_coordinator.views.policies import Policy


class AlarmView(Struct, frozen=True):
    """A condition that needs an operator's attention."""

    namespace: str  #: Namespace name.
    alarm: str = ""  #: The kind of alarm.
    state: str = ""  #: `holding` while failover is paused, then `proceeded`.
    since: str = ""  #: When the alarm was raised.


class NamespaceView(Struct, frozen=True):
    """A namespace. For a conditional update, pass `policy_version` as `if_match`."""

    namespace: str  #: Namespace name.
    kind: str = "open"  #: `fixed` has the shards 0 to n-1; `open` creates shards on demand.
    shard_count: int | None = None  #: Size of a fixed namespace; null for an open one.
    policy: Policy = Policy()  #: The current policy.
    policy_version: int = 0  #: Increases with each policy change. Also sent as the ETag.
    executors: int = 0  #: Number of registered executors.
    shards: int = 0  #: Number of shards.
    recovering: bool = False
    """Assignment is paused while executors report the shards they already hold."""
    cursor: str = ""  #: The namespace's current revision.
    created_at: str = ""  #: When the namespace was created.
    alarms: list[AlarmView] = []  #: Active alarms.


class NamespacesPage(Struct, frozen=True):
    """The list of all namespaces."""

    namespaces: list[NamespaceView] = []


class MassFailureView(Struct, frozen=True):
    """Whether failover is paused because many executors became unresponsive at once."""

    namespace: str  #: Namespace name.
    state: str = "none"
    """`holding`: failover is paused. `proceeded`: the unresponsive executors were given up."""
    since: str | None = None  #: When the alarm was raised.
    silent: int = 0  #: Number of unresponsive executors at that time.
    total: int = 0  #: Number of executors at that time, or now if there is no alarm.
    executors: list[str] = []  #: Up to 100 of the unresponsive executors, sorted by name.
    proceeded_at: str | None = None  #: When failover resumed.
    by: str = ""  #: Who resumed failover.
    reason: str = ""  #: The reason given for resuming failover.
    given_up: int = 0  #: Number of given-up executors. Their shards move when their leases expire.


class PoolView(Struct, frozen=True):
    """The state of a pool."""

    pool: str  #: Pool name. `default` holds whatever no other pool selects.
    executors: int = 0  #: Number of its executors.
    available: int = 0  #: Number of those that accept shards.
    shards: int = 0  #: Number of shards on its executors.
    load: float = 0.0  #: Total smoothed load of those shards.
    memory: int = 0  #: Total memory of those shards.
    waiting: int = 0  #: Number of its unassigned shards that no executor may take.
    waiting_reason: str | None = None  #: `pool`, `max_shards` or `max_memory`.
    waiting_why: str | None = None  #: Explanation of `waiting_reason`.
    waiting_example: str | None = None  #: The key of a waiting shard.
    outside: int = 0  #: Number of its shards that run in another pool.
    over_ceiling: int = 0  #: Number of its executors that are above a ceiling.
    needed: int | None = None
    """Fewest executors for `high_mark` and the ceilings; null without either."""
    may_run_outside: bool = False  #: Whether `when_empty` allows `outside` now.


class PoolsPage(Struct, frozen=True):
    """The pools of a namespace."""

    pools: list[PoolView]  #: Every pool, including `default`, sorted by name.
    has_limits: bool = False  #: Whether any pool or ceiling is configured.
