"""The kit's exceptions.

    ShardCoordinatorError
    ├── Refused                 the coordinator rejected the request
    │   ├── Invalid
    │   ├── Unauthenticated
    │   ├── Forbidden
    │   ├── NotFound
    │   ├── Conflict
    │   │   └── ShardParked
    │   ├── PreconditionFailed
    │   └── RateLimited
    ├── Unavailable             the cause may pass
    │   ├── NoLeader
    │   ├── Recovering
    │   ├── Unassigned
    │   ├── Unreachable
    │   ├── TimedOut
    │   ├── OutcomeUnknown      the request may have taken effect
    │   │   └── StreamInterrupted
    │   ├── Overloaded
    │   └── BadAnswer
    ├── BadFile
    ├── CallRefused
    ├── CallFailed
    ├── Misdirected
    ├── LeaseLost
    ├── FencedOut
    ├── Contended
    └── IncarnationClosed

Catching a class also catches those below it.

Other workers find these classes by this module's path, so they must not move.
"""

from collections.abc import Mapping, Sequence
from typing import Final


class ShardCoordinatorError(Exception):
    """Base class of the kit's exceptions."""

    _is_from_proxy = False

    def __init__(
        self,
        detail: str,
        *,
        reason: str = "",
        status: int | None = None,
        request_id: str = "",
        retry_after_s: float | None = None,
        errors: Sequence[tuple[str, str]] = (),
    ) -> None:
        super().__init__(detail)
        self.detail: Final = detail
        self.reason: Final = reason  # the API's machine-readable reason, or ""
        self.status: Final = status  # HTTP status, or None without a response
        self.request_id: Final = request_id  # identifies the request in the node's log
        self.retry_after_s: Final = retry_after_s  # retry delay requested by the node
        self.errors: Final = tuple(errors)  # (path, message) for each invalid field

    def __str__(self) -> str:
        fields = "; ".join(f"{path}: {message}" for path, message in self.errors)
        text = self.detail if fields in self.detail else f"{self.detail} ({fields})"
        return f"{self.reason}: {text}" if self.reason else text


class Refused(ShardCoordinatorError):
    """The coordinator rejected the request, or a store refused to delete a key."""


class Invalid(Refused):
    """The request is invalid. Retrying it will not help."""


class Unauthenticated(Refused):
    """The token is missing or invalid."""


class Forbidden(Refused):
    """The token does not permit this request."""


class NotFound(Refused):
    """The namespace, executor, shard or drain does not exist."""


class Conflict(Refused):
    """The request conflicts with the current state."""


class ShardParked(Conflict):
    """The shard is parked. `cause` says whether by an operator, or until an automatic retry."""

    def __init__(
        self,
        detail: str,
        *,
        reason: str = "",
        status: int | None = None,
        request_id: str = "",
        retry_after_s: float | None = None,
        errors: Sequence[tuple[str, str]] = (),
        cause: str = "",
    ) -> None:
        super().__init__(
            detail,
            reason=reason,
            status=status,
            request_id=request_id,
            retry_after_s=retry_after_s,
            errors=errors,
        )
        self.cause: Final = cause  # "operator" or "automatic"; "" if the node did not say


class PreconditionFailed(Refused):
    """The resource has changed since it was read."""


class RateLimited(Refused):
    """A rate limit or quota was exceeded."""


class Unavailable(ShardCoordinatorError):
    """The request could not be completed, for a cause that may pass.

    This includes `OutcomeUnknown`, after which a retry can repeat a change. Catch that first.
    """


class NoLeader(Unavailable):
    """The cluster has no leader or no quorum."""


class Recovering(Unavailable):
    """The node is catching up, or the cluster is recovering ownership after a cold start."""


class Unassigned(Unavailable):
    """The shard currently has no owner."""


class Unreachable(Unavailable):
    """The connection to the coordinator failed."""


class TimedOut(Unavailable):
    """The caller's deadline passed."""


class OutcomeUnknown(Unavailable):
    """A change may have been applied, or may still be.

    Retry only if a repeat is harmless, as with the same idempotency key.
    """


class StreamInterrupted(OutcomeUnknown):
    """A stream has ended early: its shard has stopped, or its owner or a save has failed."""


class Overloaded(Unavailable):
    """The key's owner has too many calls, or could not begin this one in time. It has not begun."""


class BadAnswer(Unavailable):
    """The response is not a valid coordinator response."""


class BadFile(ShardCoordinatorError, ValueError):
    """A backup or a list of shards cannot be used. Nothing was changed."""


class CallRefused(ShardCoordinatorError):
    """The key's owner lacks the method, or cannot read the request. The handler has not begun."""


class CallFailed(ShardCoordinatorError):
    """A handler has begun, but it, its save or its response has failed. `reason` says which."""


class Misdirected(ShardCoordinatorError):
    """A request reached a process that does not own the shard."""

    _is_from_kit = False  # see `ownership/requests.py`
    _is_temporary = False  # see `ownership/work.py`


class LeaseLost(ShardCoordinatorError):
    """The executor may no longer act on the shard."""


class FencedOut(ShardCoordinatorError):
    """The store rejected a write because it has seen a higher epoch."""

    def __init__(self, detail: str, *, epoch: int, highest: int) -> None:
        super().__init__(detail)
        self.epoch: Final = epoch  # the epoch of the rejected write
        self.highest: Final = highest  # the highest epoch that the store has seen


class Contended(ShardCoordinatorError):
    """A conditional write kept failing because of concurrent changes."""


class IncarnationClosed(ShardCoordinatorError):
    """The coordinator ended this executor's registration. `cause` gives the reason."""

    def __init__(
        self, detail: str, *, cause: str, status: int | None = None, request_id: str = ""
    ) -> None:
        super().__init__(detail, reason="incarnation_closed", status=status, request_id=request_id)
        self.cause: Final = cause  # expired, superseded, evicted or left


_BY_REASON: Final[Mapping[str, type[ShardCoordinatorError]]] = {
    "shard_parked": ShardParked,
    "no_leader": NoLeader,
    "recovering": Recovering,
    "shard_unassigned": Unassigned,
    "outcome_unknown": OutcomeUnknown,
}
_BY_STATUS: Final[Mapping[int, type[ShardCoordinatorError]]] = {
    401: Unauthenticated,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    412: PreconditionFailed,
    429: RateLimited,
}
_CLIENT_ERRORS = range(400, 500)


def class_of(status: int, reason: str) -> type[ShardCoordinatorError]:
    """Return the exception class for a problem's reason, falling back to its HTTP status."""
    error_class = _BY_REASON.get(reason) or _BY_STATUS.get(status)
    if error_class is not None:
        return error_class
    return Invalid if status in _CLIENT_ERRORS else Unavailable
