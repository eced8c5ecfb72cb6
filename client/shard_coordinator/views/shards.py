"""Shards, with their owners and failures."""

from msgspec import Struct

from shard_coordinator.views.events import EventView
from shard_coordinator.views.executors import AwaitedWork
from shard_coordinator.views.jobs import JobView
from shard_coordinator.views.requests import ExecutorRequestsView, ShardRequestsView


class Strike(Struct, frozen=True):
    """A crash, or a failed start or task, that a shard may have caused."""

    kind: str  #: The kind of failure.
    executor: str  #: The executor that held the shard.
    at: str  #: When the failure happened.


class ShardErrorView(Struct, frozen=True):
    """The error of a failed start or task."""

    error: str = ""  #: The executor's message, up to 256 characters.
    executor: str = ""  #: Where it happened.
    at: str = ""  #: When it happened.
    pattern: str = ""
    """The message without the shard's key and other identifiers, to group errors by."""


class NotThere(Struct, frozen=True):
    """An executor that the balancer does not move a shard to."""

    executor: str  #: Executor name.
    rule: str = ""  #: The rule that prevents the move.
    why: str = ""  #: Explanation of `rule`.


class ShardThen(Struct, frozen=True):
    """The owner of a shard at an earlier time."""

    at: str = ""  #: The requested time.
    known: bool = False  #: Whether the ownership history reaches back that far.
    executor: str | None = None  #: The owner; null if unknown or unassigned.
    epoch: int | None = None  #: The owner's epoch.
    since: str | None = None  #: When that period began.
    until: str | None = None  #: When it ended; null if unknown or still current.
    known_from: str | None = None  #: The start of this shard's ownership history.
    told: str = ""  #: The same information as a sentence.


class ShardView(Struct, frozen=True):
    """A shard's owner, state and load."""

    key: str  #: Shard key.
    executor: str | None = None  #: The current owner.
    host: str | None = None  #: The owner's host.
    epoch: int = 0  #: The fencing token. It increases each time the shard is assigned.
    state: str = "vacant"  #: Assignment state.
    load: float | None = None  #: Smoothed load; null if unmeasured or the cluster has no leader.
    pinned: str | None = None  #: The executor that the shard is pinned to.
    pinned_until: str | None = None  #: When the pin expires; null if it does not.
    pin_reason: str = ""  #: The operator's reason for the pin.
    parked: str | None = None  #: Why the shard is parked; null if it is not.
    strikes: list[Strike] = []  #: Recent failures, oldest first. Cleared after a healthy period.
    retiring: bool = False  #: Whether the shard will be deleted once its owner stops it.
    overdue: bool = False
    """The owner did not release it in time, so its lease is no longer renewed."""
    next: str | None = None  #: The next owner, during a handoff.
    next_why: str | None = None  #: Cause of the handoff in progress.
    cooldown_left_s: float | None = None  #: Seconds until the balancer may move it again.
    reserved: str | None = None  #: The restarting executor that it is reserved for.
    previous: str | None = None  #: The previous owner.
    since: str | None = None  #: When it was assigned to the current owner.
    why: str = ""  #: Cause of the last assignment.
    # Only the leader sets the following fields, and only in single-shard responses.
    why_here: str = ""  #: Explanation of the current assignment.
    why_no_move: str = ""  #: Why it is not moving, or where it is going.
    why_not_there: list[NotThere] = []
    """Why it does not move to each of the least busy executors, up to 8."""
    decision: str | None = None  #: ID of this leader's decision that moved it here.
    history: list[EventView] = []  #: Its last 10 events, newest first.
    then: ShardThen | None = None  #: The owner at the time given by the `at` parameter.
    # Every node sets these.
    pool: str = "default"  #: The pool that its key selects.
    memory: int | None = None
    """Reported memory. It is recorded only if a pool or ceiling is configured."""
    temporary: bool = False
    """Whether `idle_shard_ttl_s` applies: it was looked up but never declared."""
    # Only the leader sets these.
    waiting: AwaitedWork | None = None  #: The running work that its move waits for.
    # starting, running or failing
    health: str | None = None
    """Whether its work runs. `failing` also covers a shard that waits for another attempt. Null if
    it is parked or otherwise unassigned, if its owner is silent, and without a leader."""
    failures: int = 0  #: Consecutive failures of its task on the current owner.
    last_error: ShardErrorView | None = None
    """The last error that this leader saw, even if it runs now. It keeps those of 10,000 shards."""
    oldest_job_s: float | None = None
    """The age of its oldest job. An owner reports its 100 oldest shards, from an age of 1 s."""
    child_error: str | None = None
    """An error in background work, beside which it keeps running. An owner reports up to 32."""
    jobs: list[JobView] = []  #: Its scheduled jobs, if any. Lists omit them.
    running_s: float | None = None
    """How long its task has run since the last of its `failures`; null without any."""
    # Every node sets this.
    parked_until: str | None = None  #: When the park expires; null if it does not.
    parked_by: str | None = None
    """Who parked it: an operator, or `coordinator`. Null if it is not parked, or if unknown."""
    requests: ShardRequestsView | None = None
    """Its recent requests; null unless it is among its owner's slowest or most failing shards."""
    executor_requests: ExecutorRequestsView | None = None
    """Those of its owner, to compare with. Lists omit them."""


class ShardsPage(Struct, frozen=True):
    """One page of shards. Pass `next_page` as `page` until it is None."""

    shards: list[ShardView] = []
    total: int = 0  # how many match, on all pages
    next_page: str | None = None


class WakeView(Struct, frozen=True):
    """A sleeping key."""

    key: str  #: Shard key.
    asleep_until: str  #: The time of its wake. It is in the past if the wake is late.


class WakesPage(Struct, frozen=True):
    """One page of sleeping keys."""

    wakes: list[WakeView]  #: Sorted by time, and then by key.
    total: int = 0  #: Number of sleeping keys on all pages.
    next_page: str | None = None  #: Pass it as `page` to get the next page; null on the last one.


class DeclareAnswer(Struct, frozen=True):
    """The result of declaring shards."""

    created: int = 0  #: Number of new shards.
    existing: int = 0  #: Number of keys that already existed.
    cursor: str = ""  #: A revision that includes the new shards.
