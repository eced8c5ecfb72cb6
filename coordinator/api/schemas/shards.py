"""Schemas for inspecting and managing shards."""

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from coordinator.api.schemas.actions import Lifetime, Reason
from coordinator.api.schemas.data_plane import ExecutorName
from coordinator.core.model.shard import ShardState
from coordinator.core.queries.shard_health import Health
from shard_coordinator.views import (
    AwaitedWork,
    EventView,
    JobView,
    NotThere,
    ShardErrorView,
    ShardThen,
    Strike,
)


class PinRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for pinning a shard."""

    executor: ExecutorName  #: The executor to keep the shard on.
    reason: Reason = ""
    expires_in_s: Lifetime | None = None  #: Remove the pin after this many seconds.


class ParkRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The reason for an action. Only a park takes the other fields."""

    reason: Reason = ""
    expires_in_s: Lifetime | None = None
    """Only for a park: end it after this many seconds. A repeated park replaces the expiry."""
    create: bool = False
    """Only for a park, in an open namespace: create a missing key, as a temporary shard."""


class MoveRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options for moving a shard."""

    to: ExecutorName  #: The executor to move the shard to.
    reason: Reason = ""


class DeclareRequest(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Shards to create in an open namespace."""

    keys: Annotated[list[str], Meta(min_length=1, max_length=100_000)]
    """Shard keys. The request body is also limited to 1 MiB."""


class ShardView(Struct, frozen=True, kw_only=True):
    """A shard. The explanations appear only when the leader serves a GET of a single shard."""

    key: str  #: Shard key.
    state: ShardState  #: Assignment state.
    health: Health | None
    """Whether its work runs. `failing` also covers a shard that waits for another attempt. Null if
    it is parked or otherwise unassigned, if its owner is silent, and without a leader."""
    failures: int  #: Consecutive failures of its task on the current owner.
    running_s: float | None  #: How long its task has run since the last of them; null without any.
    oldest_job_s: float | None
    """The age of its oldest job. An owner reports its 100 oldest shards, from an age of 1 s."""
    child_error: str | None
    """An error in background work, beside which it keeps running. An owner reports up to 32."""
    last_error: ShardErrorView | None
    """The last error that this leader saw, even if it runs now. It keeps those of 10,000 shards."""
    executor: str | None  #: The current owner.
    host: str | None  #: The owner's host.
    epoch: int  #: The fencing token. It increases each time the shard is assigned.
    next: str | None  #: The next owner, during a handoff.
    load: float | None  #: Smoothed load; null if unmeasured or the cluster has no leader.
    memory: int | None  #: Reported memory. It is recorded only if a pool or ceiling is configured.
    pool: str  #: The pool that its key selects.
    pinned: str | None  #: The executor that the shard is pinned to.
    pinned_until: str | None  #: When the pin expires; null if it does not.
    pin_reason: str  #: The operator's reason for the pin.
    parked: str | None  #: Why the shard is parked; null if it is not.
    parked_until: str | None  #: When the park expires; null if it does not.
    strikes: list[Strike]  #: Recent failures, oldest first. Cleared after a healthy period.
    retiring: bool  #: Whether the shard will be deleted once its owner stops it.
    temporary: bool  #: Whether `idle_shard_ttl_s` applies: it was looked up but never declared.
    overdue: bool  #: The owner did not release it in time, so its lease is no longer renewed.
    waiting: AwaitedWork | None  #: The running work that its move waits for.
    cooldown_left_s: float | None  #: Seconds until the balancer may move it again.
    reserved: str | None  #: The restarting executor that it is reserved for.
    previous: str | None  #: The previous owner.
    since: str | None  #: When it was assigned to the current owner.
    why: str  #: Cause of the last assignment.
    next_why: str | None  #: Cause of the handoff in progress.
    why_here: str | UnsetType = UNSET  #: Explanation of the current assignment.
    why_no_move: str | UnsetType = UNSET  #: Why it is not moving, or where it is going.
    why_not_there: list[NotThere] | UnsetType = UNSET
    """Why it does not move to each of the least busy executors, up to 8."""
    decision: str | UnsetType | None = UNSET  #: ID of this leader's decision that moved it here.
    history: list[EventView] | UnsetType = UNSET  #: Its last 10 events, newest first.
    jobs: list[JobView] | UnsetType = UNSET  #: Its scheduled jobs, if any. Lists omit them.
    then: ShardThen | UnsetType = UNSET  #: The owner at the time given by the `at` parameter.


class ShardsResponse(Struct, frozen=True, kw_only=True):
    """A page of shards."""

    shards: list[ShardView]  #: The shards on this page.
    total: int  #: Number of matching shards on all pages.
    next_page: str | None  #: Pass this as `page` to get the next page; null on the last one.
