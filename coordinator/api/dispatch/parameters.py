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
WAIT_PATTERN: Final = r"[0-9]{1,9}(\.[0-9]{1,9})?(ms|s|m)?"
INCARNATION_PATTERN: Final = r"[A-Za-z0-9-]{1,64}"
KEY_PATTERN: Final = r"[^\x00-\x1f\x7f-\x9f]{1,256}"

NS: Final = "/v1/namespaces/{namespace}"
EXECUTOR: Final = f"{NS}/executors/{{executor}}"
HOST: Final = f"{NS}/hosts/{{host}}"
ZONE: Final = f"{NS}/zones/{{zone}}"
SHARD: Final = f"{NS}/shards/{{key}}"

AFTER: Final = Parameter(
    "after", "The cursor of the last response processed.", pattern=CURSOR_PATTERN
)
WAIT: Final = Parameter(
    "wait", "How long to wait for a change: 0 to 300 s, such as 30s.", pattern=WAIT_PATTERN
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
    "incarnation", "The caller's incarnation.", is_required=True, pattern=INCARNATION_PATTERN
)
BY_EXECUTOR: Final = Parameter("executor", "Filter by executor.", pattern=EXECUTOR_ID.pattern)
BY_SHARD: Final = Parameter("shard", "Filter by shard key.", pattern=KEY_PATTERN)
BY_HOST: Final = Parameter("host", "Filter by host.", pattern=EXECUTOR_ID.pattern)
SINCE: Final = Parameter("since", "Start of the time range.", pattern=INSTANT_PATTERN)
UNTIL: Final = Parameter("until", "End of the time range.", pattern=INSTANT_PATTERN)
MISSING: Final = ("namespace_not_found",)
WATCH: Final = ("recovering", "too_many_waiters", "shutting_down")


def wants_linearizable(query: Mapping[str, str]) -> bool:
    """Return whether the query asks for a linearizable read."""
    return query.get(CONSISTENCY.name) == _LINEARIZABLE
