"""The results of applying a command."""

from dataclasses import dataclass
from enum import StrEnum

from coordinator.core.model.types import CloseCause


class Reason(StrEnum):
    """Why a command was refused. The values are problem reasons in the HTTP API."""

    INVALID = "invalid"
    NAMESPACE_NOT_FOUND = "namespace_not_found"
    NAMESPACE_EXISTS = "namespace_exists"
    NAMESPACE_NOT_EMPTY = "namespace_not_empty"
    EXECUTOR_NOT_FOUND = "executor_not_found"
    SHARD_NOT_FOUND = "shard_not_found"
    DRAIN_NOT_FOUND = "drain_not_found"  # no rule gives it, but old snapshots can have it
    EVENT_NOT_FOUND = "event_not_found"
    JOB_NOT_FOUND = "job_not_found"
    CONFLICT = "conflict"
    INCARNATION_CLOSED = "incarnation_closed"
    SHARD_PARKED = "shard_parked"
    PRECONDITION_FAILED = "precondition_failed"
    STALE_SEQUENCE = "stale_sequence"
    QUOTA_EXCEEDED = "quota_exceeded"
    IDEMPOTENCY_KEY_REUSED = "idempotency_key_reused"
    RECOVERING = "recovering"
    CLUSTER_FULL = "cluster_full"


@dataclass(frozen=True, slots=True)
class Applied:
    """The command took effect, now or earlier. `resource` names what it created or changed."""

    resource: str = ""
    created: bool = False
    count: int = 0


@dataclass(frozen=True, slots=True)
class Refused:
    """The command was rejected and changed nothing.

    Operator commands can have an idempotency key, which stores their outcome in the replicated
    state. Rewording the `detail` of their refusals therefore needs a new format.
    """

    reason: Reason
    detail: str
    cause: str = ""
    """The `CloseCause`, if the reason is `incarnation_closed`."""


Outcome = Applied | Refused


def incarnation_closed(executor: str, incarnation: str, cause: CloseCause) -> Refused:
    """Build the refusal for a request from a closed or unknown incarnation."""
    explanation = {
        CloseCause.SUPERSEDED: "was superseded: another process registered under the same name",
        CloseCause.EXPIRED: 'has expired or is unknown: start a new one with "joining": true',
        CloseCause.EVICTED: "was evicted by an operator",
        CloseCause.LEFT: 'has left: start a new one with "joining": true',
    }[cause]
    detail = f"incarnation {incarnation!r} of executor {executor!r} {explanation}"
    return Refused(Reason.INCARNATION_CLOSED, detail, cause=cause)
