"""Paths and query parameters shared by several routes.

The patterns appear in the OpenAPI document, so they must also be valid in ECMAScript.
"""

from collections.abc import Mapping
from typing import Final

from coordinator.api.dispatch.route import Parameter
from coordinator.api.http.query import EXECUTOR_ID, INSTANT_PATTERN

CURSOR_PATTERN: Final = r"([^\x00-\x1f\x7f-\x9f]{1,111}:[0-9]{1,16})?"
"""The syntax of a cursor. An empty value means no cursor, which is convenient for a client's first
request."""
INCARNATION_PATTERN: Final = r"[A-Za-z0-9-]{1,64}"
KEY_PATTERN: Final = r"[^\x00-\x1f\x7f-\x9f]{1,256}"
_NAME_ERROR: Final = "must be a letter or digit, followed by up to 127 letters, digits or `._:@-`"

NS: Final = "/v1/namespaces/{namespace}"
EXECUTOR: Final = f"{NS}/executors/{{executor}}"
HOST: Final = f"{NS}/hosts/{{host}}"
ZONE: Final = f"{NS}/zones/{{zone}}"
SHARD: Final = f"{NS}/shards/{{key}}"


def time_parameter(name: str, description: str) -> Parameter:
    """Return a parameter whose value is a time."""
    error = "is not a time in UTC, such as 2026-01-31T14:05:00Z"
    return Parameter(name, description, pattern=INSTANT_PATTERN, pattern_error=error)


def page_parameter(pattern: str) -> Parameter:
    """Return the `page` parameter of a route whose page tokens match `pattern`."""
    return Parameter(
        "page",
        "`next_page` from the previous response.",
        pattern=pattern,
        pattern_error="is not the `next_page` of a response; omit `page` for the first page",
    )


AFTER: Final = Parameter(
    "after",
    "The cursor of the last response processed.",
    pattern=CURSOR_PATTERN,
    pattern_error="is not a cursor; pass the whole `cursor` of the last response, or omit `after`",
)
WAIT: Final = Parameter(
    "wait", "How long to wait for a change: 0 to 300 s, such as 30s or 1m30s.", is_duration=True
)
_LINEARIZABLE: Final = "linearizable"
CONSISTENCY: Final = Parameter(
    "consistency",
    "local: read this node's copy. linearizable: read from the leader after a quorum confirms it.",
    choices=("local", _LINEARIZABLE),
)
DRY_RUN: Final = Parameter(
    "dry_run", "Validate and preview without making the change.", kind="boolean"
)
FORCE: Final = Parameter("force", "Proceed even if executors are registered.", kind="boolean")
INCARNATION: Final = Parameter(
    "incarnation",
    "The caller's incarnation.",
    is_required=True,
    pattern=INCARNATION_PATTERN,
    pattern_error="must have 1 to 64 letters, digits or hyphens",
)
BY_EXECUTOR: Final = Parameter(
    "executor", "Filter by executor.", pattern=EXECUTOR_ID.pattern, pattern_error=_NAME_ERROR
)
BY_SHARD: Final = Parameter(
    "shard",
    "Filter by shard key.",
    pattern=KEY_PATTERN,
    pattern_error="must have 1 to 256 characters, and no control characters",
)
BY_HOST: Final = Parameter(
    "host", "Filter by host.", pattern=EXECUTOR_ID.pattern, pattern_error=_NAME_ERROR
)
SINCE: Final = time_parameter("since", "Start of the time range.")
UNTIL: Final = time_parameter("until", "End of the time range.")
MISSING: Final = ("namespace_not_found",)
WATCH: Final = ("recovering", "too_many_waiters", "shutting_down")


def wants_linearizable(query: Mapping[str, str]) -> bool:
    """Return whether the query asks for a linearizable read."""
    return query.get(CONSISTENCY.name) == _LINEARIZABLE
