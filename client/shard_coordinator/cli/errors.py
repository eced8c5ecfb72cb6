"""Exit codes and error messages."""

import re
from typing import Final

from shard_coordinator import errors
from shard_coordinator.network import proxies

DONE: Final = 0
REFUSED: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
CONFLICT: Final = 4
UNREACHABLE: Final = 5
WAIT_TIMED_OUT: Final = 6
STOP_FAILED: Final = 7
SHARDS_FAIL: Final = 8
INTERRUPTED: Final = 130

_EXIT_CODES: Final[tuple[tuple[type[Exception], int], ...]] = (
    (errors.NotFound, NOT_FOUND),
    (errors.Conflict, CONFLICT),
    (errors.PreconditionFailed, CONFLICT),
    (errors.Unavailable, UNREACHABLE),
    (errors.ShardCoordinatorError, REFUSED),
)

_HINTS_BY_REASON: Final = {
    "namespace_not_found": "see `shardctl namespace list`",
    "executor_not_found": "see `shardctl executor list`",
    "shard_not_found": "see `shardctl shard list` and `shardctl shard wakes`",
    "job_not_found": "see `shardctl job list`",
    "message_not_found": "see `shardctl message list`",
    "shard_unassigned": "see `shardctl status`",
    "route_not_found": "if the nodes are older than this shardctl, upgrade them first",
    "decision_not_found": "see `shardctl balance history`",
    "drain_not_found": "see `shardctl drain list`",
    "host_not_found": "see the HOST column of `shardctl executor list -o wide`",
    "namespace_exists": "only its policy can be changed: use `shardctl namespace update`",
    "namespace_not_empty": "stop its executors, or pass --force",
    "event_not_found": "see `shardctl events list --orders -o wide`",
    "would_overload": "add executors first, or pass --force",
}
_HINTS_BY_CLASS: Final[tuple[tuple[type[Exception], str], ...]] = (
    (
        errors.Unauthenticated,
        "provide a valid token with --token-file, SHARDCTL_TOKEN_FILE or SHARDCTL_TOKEN",
    ),
    (errors.Forbidden, "use a token whose role and scope allow this action"),
    (errors.Invalid, "correct the arguments and try again"),
    (errors.NotFound, "check its name"),
    (errors.Conflict, "check the current state before retrying"),
    (errors.PreconditionFailed, "review the latest version before retrying"),
    (errors.RateLimited, "try again later"),
    (errors.OutcomeUnknown, "check whether the change was applied before retrying"),
    (errors.NoLeader, "a majority of the nodes must be running: see `shardctl cluster status`"),
    (errors.Recovering, "the cluster is starting; try again in a few seconds"),
    (errors.BadAnswer, "check that the endpoints are compatible coordinator nodes"),
    (
        errors.Unavailable,
        (
            "check --endpoints or SHARDCTL_ENDPOINTS, and that the nodes are running; with TLS, use"
            " https:// and --ca-file"
        ),
    ),
)


def exit_code(error: errors.ShardCoordinatorError) -> int:
    """Return the exit code for an error."""
    return next(status for kind, status in _EXIT_CODES if isinstance(error, kind))


def format_error(command: str, error: errors.ShardCoordinatorError) -> str:
    """Format one line with the failed command, the cause and a suggested fix."""
    hint = proxies.hint_for(error) or _HINTS_BY_REASON.get(error.reason)
    if hint is None:
        hint = next((text for kind, text in _HINTS_BY_CLASS if isinstance(error, kind)), "")
    request = f" (request {error.request_id})" if error.request_id else ""
    parts = [f"`{command}` failed", f"{error}{request}", hint]
    return printable("shardctl: " + " — ".join(part for part in parts if part))


def escape_controls(text: str) -> str:
    """Write the control characters of data as JSON escapes, except for newlines."""
    return re.sub(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text)


def printable(text: str) -> str:
    """Return the text as one line without control characters, which is safe for a terminal."""
    line = re.sub(r"[^\S ]+", " ", text)
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in line)
