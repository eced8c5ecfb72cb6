"""A heartbeat as the core sees it, and the results of validating one."""

from collections.abc import Collection
from enum import StrEnum
from typing import Final

from msgspec import UNSET, Struct

from coordinator.core.commands import Refused
from coordinator.core.model.reports import (
    HeartbeatRequest,
)
from coordinator.core.model.types import ExecutorProfile

ERROR_CAUSES: Final = (
    "invalid_key",
    "not_found",
    "parked",
    "timeout",
    "overloaded",
    "outage",
    "unreachable",
    "owner_lost",
    "interrupted",
    "shard_failed",
    "store",
    "other",
)


class Heartbeat(Struct, kw_only=True):
    """A heartbeat's body, with what the leader knows about the request."""

    executor: str
    body: HeartbeatRequest
    """Its texts are single lines of bounded length, and its error causes are in `ERROR_CAUSES`."""
    profile: ExecutorProfile
    starting: Collection[str] = ()
    """The keys of the body's `starting` that are also in its `shards`, as a set."""
    connected: Collection[str] = ()
    """The same for the body's `connected`."""
    is_late: bool = False
    """Whether it has waited so long that the leader should spend little time on it."""
    is_list_unread: bool = False
    """Whether an overloaded leader has left out its shard list. `body.shards` is then None."""
    received_at: float
    """The leader's monotonic time at receipt. The lease starts here."""
    at_ms: int
    """The leader's wall clock at receipt, which bounds the epochs of claims."""

    @property
    def declares_capacity(self) -> bool:
        """Whether the body names `capacity`. Otherwise the profile holds the default."""
        return self.body.capacity is not UNSET

    @property
    def lease_s(self) -> float:
        """The length of the executor's last lease; 0 if it never had one."""
        return self.body.lease_ttl_s or 0.0

    def running_epochs(self) -> dict[str, int]:
        """The epochs of the listed shards, which include those that are still stopping."""
        return {key: shard.epoch for key, shard in (self.body.shards or {}).items()}

    def reported_epochs(self) -> dict[str, int]:
        """The epochs of the listed shards and of those in `last_held`."""
        return {**self.body.last_held, **self.running_epochs()}


class RequiredAction(StrEnum):
    """What must be committed before a heartbeat can be acknowledged."""

    JOIN = "join"
    UPDATE = "update"
    INHERIT = "inherit"
    """The incarnation is recorded as waiting, but its shards show that the wait has ended."""
    CLAIM = "claim"
    """The executor runs shards that are not assigned to it."""
    WAIT = "wait"
    """A command that closes the incarnation is in flight."""


Verdict = RequiredAction | Refused | None
"""The result of validating a heartbeat. None means that the heartbeat can be acknowledged at
once."""
