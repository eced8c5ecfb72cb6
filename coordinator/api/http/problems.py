"""API errors: the table of reasons, and their RFC 9457 problem documents."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec import UNSET, Struct, UnsetType

from coordinator.core.commands import Refused
from shard_coordinator.wire.protocol import FieldProblem

PROBLEM_TYPE: Final = "application/problem+json"


@dataclass(frozen=True, slots=True)
class ProblemKind:
    """The status, title and explanation of an error reason."""

    status: int
    title: str
    page: str
    """The text of /problems/{reason}: what the error means and what to do."""
    retry_after_s: float | None = None
    """The default retry delay, or None if retrying does not help."""


PROBLEMS: Final[Mapping[str, ProblemKind]] = {
    "invalid": ProblemKind(
        422,
        "The request is invalid",
        "A field, a parameter or the body is invalid. `errors` lists each problem.",
    ),
    "unauthenticated": ProblemKind(
        401,
        "Authentication is required",
        "Send `Authorization: Bearer TOKEN` with an unexpired token from the node's tokens file,"
        " or present a client certificate listed there.",
    ),
    "forbidden": ProblemKind(
        403,
        "Permission denied",
        "`detail` names the missing permission or the limit that applies. The response is the"
        " same whether or not the resource exists. Use another token, or change this token's"
        " entry.",
    ),
    "namespace_not_found": ProblemKind(
        404,
        "No such namespace",
        "Create it with PUT /v1/namespaces/{namespace}, or check the spelling.",
    ),
    "executor_not_found": ProblemKind(
        404,
        "No such executor",
        "The executor is not registered in this namespace: it never joined, or its lease expired.",
    ),
    "shard_not_found": ProblemKind(
        404,
        "No such shard",
        "A fixed namespace has the keys 0 to n-1. In an open namespace, declare the shard or look"
        " it up with create=true.",
    ),
    "drain_not_found": ProblemKind(
        404, "No such drain", "It was ended by an undrain, or never existed."
    ),
    "host_not_found": ProblemKind(
        404,
        "No such host",
        "No executor is known to have run on it, in any namespace. Use the name that the executors"
        " report as their `host`.",
    ),
    "event_not_found": ProblemKind(
        404,
        "No such event",
        "The event never existed or was dropped. Each namespace keeps its latest 4,096 routine"
        " events and 4,096 others.",
    ),
    "decision_not_found": ProblemKind(
        404,
        "No such decision",
        "A leader keeps its latest 128 decisions, and loses them when leadership changes. Use the"
        " events to find older moves.",
    ),
    "job_not_found": ProblemKind(
        404,
        "No such job",
        "The shard's owner, or every executor, lacks a scheduled job of that name. List the jobs"
        " with GET /v1/namespaces/{namespace}/jobs.",
    ),
    "job_run_not_found": ProblemKind(
        404,
        "No such requested run",
        "An election has lost the request, or its result is no longer among the latest 10,000."
        " The job may or may not have run.",
    ),
    "namespace_exists": ProblemKind(
        409,
        "The namespace exists with another kind or count",
        "Kind and shard count cannot be changed. To change the policy, use PATCH.",
    ),
    "namespace_not_empty": ProblemKind(
        409,
        "The namespace still has executors",
        "Stop the executors first, or retry with force=true to discard their assignments.",
    ),
    "conflict": ProblemKind(
        409,
        "The request conflicts with the current state",
        "`detail` describes the conflict. Check the resource before you try again.",
    ),
    "would_overload": ProblemKind(
        409,
        "The remaining executors would be overloaded",
        "`detail` shows the remaining executors and their load. Add executors first, or retry"
        ' with `"force": true`.',
    ),
    "drain_failed": ProblemKind(
        409,
        "The drain has harmed shards",
        "Moved shards fail, state may be lost, or with `strict`, another executor is backed off"
        " or cut off."
        " The drain stays in effect. Fix the cause before you drain another host."
        " GET /v1/hosts/{host} has the numbers.",
    ),
    "incarnation_closed": ProblemKind(
        409,
        "The incarnation is closed",
        "The process must stop all its shards. If `cause` is expired, rejoin with a new"
        " incarnation. If it is superseded, evicted or left, exit.",
    ),
    "stale_sequence": ProblemKind(
        409,
        "A newer heartbeat was already received",
        "This heartbeat was late or a duplicate, and was ignored. Send the next one.",
    ),
    "shard_parked": ProblemKind(
        409,
        "The shard is parked",
        "With the `cause` `operator`, it has no owner until it is undrained or its park expires."
        " With `automatic`, it keeps failing, and the leader will try it again.",
    ),
    "precondition_failed": ProblemKind(
        412,
        "The resource has changed",
        "The version in If-Match is out of date. Read the resource again before changing it.",
    ),
    "too_large": ProblemKind(
        413,
        "The request is too large",
        "The body exceeds this route's limit, or the change does not fit in one log entry. Split"
        " it into smaller requests.",
    ),
    "idempotency_key_reused": ProblemKind(
        422,
        "The idempotency key was used for a different request",
        "Use a new key for each new request.",
    ),
    "quota_exceeded": ProblemKind(429, "A quota was reached", "`detail` names the limit.", 60.0),
    "too_many_waiters": ProblemKind(
        429, "Too many long polls on this node", "Retry later, or on another node.", 1.0
    ),
    "rate_limited": ProblemKind(
        429,
        "Too many requests",
        "A rate or concurrency limit was reached; see `detail`. Nothing was changed.",
        1.0,
    ),
    "no_leader": ProblemKind(
        503,
        "No leader with a quorum",
        "An election is in progress, or most nodes are down. Nothing was changed. Retry on any"
        " node.",
        1.0,
    ),
    "recovering": ProblemKind(
        503,
        "The coordinator is catching up",
        "The node is behind the client's cursor, or is waiting for executors to report the shards"
        " they hold. That takes one lease period after a namespace is created or the cluster loses"
        " its state. Retry on any node.",
        1.0,
    ),
    "cluster_full": ProblemKind(
        503,
        "The cluster admits no new executor",
        "The leader could not renew more leases reliably. Executors that have joined before are not"
        " affected. Retry with a growing delay; `detail` says how to make room.",
        2.0,
    ),
    "route_not_found": ProblemKind(
        404, "No such path", "See /openapi.json for all paths. Write `/` in a key as %2F."
    ),
    "method_not_allowed": ProblemKind(
        405, "Method not allowed", "The Allow header lists the methods of this path."
    ),
    "unsupported_media": ProblemKind(
        415,
        "Unsupported media type",
        "Send application/json in UTF-8, uncompressed; heartbeats may be application/msgpack.",
    ),
    "internal": ProblemKind(
        500,
        "Internal server error",
        "Search the node's log for the request id. A change may or may not have been made.",
    ),
    "shard_unassigned": ProblemKind(
        503,
        "The shard has no owner at the moment",
        "No executor is available, the previous owner's lease has not expired yet, or the shard"
        " is reserved for an executor that is restarting.",
        1.0,
    ),
    "shutting_down": ProblemKind(503, "The node is stopping", "Retry on another node.", 1.0),
    "outcome_unknown": ProblemKind(
        504,
        "The change may or may not have been made",
        "Contact with the quorum was lost during the change. Retry with the same Idempotency-Key"
        " to apply it exactly once.",
        1.0,
    ),
}


class Problem(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An error response (RFC 9457)."""

    type: str  #: Path of the page that explains the reason.
    title: str  #: Short summary of the reason.
    status: int  #: HTTP status code.
    detail: str  #: What went wrong in this request. The wording can change.
    instance: str  #: The request ID, also sent as X-Request-Id.
    reason: str  #: Stable, machine-readable error code.
    cause: str | UnsetType = UNSET
    """For `incarnation_closed`: `expired`, `superseded`, `evicted` or `left`. For `shard_parked`
    from a lookup: `operator` or `automatic`."""
    leader: str | UnsetType = UNSET  #: API URL of the leader, if known.
    retry_after_s: float | UnsetType = UNSET  #: Seconds to wait, if a retry can succeed.
    errors: tuple[FieldProblem, ...] = ()  #: The invalid fields, for the reason `invalid`.


class ApiError(Exception):
    """Raised anywhere during a request to end it with a problem response."""

    def __init__(
        self,
        reason: str,
        detail: str = "",
        *,
        cause: str = "",
        retry_after_s: float | None = None,
        errors: tuple[FieldProblem, ...] = (),
        headers: Mapping[str, str] | None = None,
        close_connection: bool = False,
    ) -> None:
        super().__init__(reason, detail)
        kind = PROBLEMS[reason]
        self.reason = reason
        self.kind = kind
        self.detail = detail or kind.title
        self.cause = cause
        self.retry_after_s = kind.retry_after_s if retry_after_s is None else retry_after_s
        self.errors = errors
        self.headers = dict(headers or {})
        self.close_connection = close_connection
        if self.retry_after_s is not None:
            self.headers["Retry-After"] = str(max(1, math.ceil(self.retry_after_s)))

    def encode(self, *, request_id: str, leader: str | None) -> bytes:
        """Return the problem document as JSON."""
        return msgspec.json.encode(
            Problem(
                type=f"/problems/{self.reason}",
                title=self.kind.title,
                status=self.kind.status,
                detail=_as_utf8(self.detail),
                instance=request_id,
                reason=self.reason,
                cause=self.cause or UNSET,
                leader=leader or UNSET,
                retry_after_s=UNSET if self.retry_after_s is None else self.retry_after_s,
                errors=tuple(
                    FieldProblem(_as_utf8(e.path), _as_utf8(e.message)) for e in self.errors
                ),
            )
        )


def _as_utf8(text: str) -> str:
    """Escape the surrogates that stand for invalid bytes in a quoted header or URL."""
    return text.encode(errors="backslashreplace").decode()


def invalid(path: str, message: str) -> ApiError:
    """Build the error for one invalid field or parameter."""
    return ApiError("invalid", f"{path}: {message}", errors=(FieldProblem(path, message),))


def refused(outcome: Refused) -> ApiError:
    """Build the error for a command that the state machine rejected."""
    return ApiError(outcome.reason.value, outcome.detail, cause=outcome.cause)


def describe_reason(reason: str) -> str | None:
    """Return the help page of a reason, or None if it is unknown."""
    kind = PROBLEMS.get(reason)
    if kind is None:
        return None
    advice = (
        "Retrying the same request does not help."
        if kind.retry_after_s is None
        else f"Retry after {kind.retry_after_s:g} s."
    )
    return f"{reason} ({kind.status})\n{kind.title}.\n\n{kind.page}\n\n{advice}\n"
