"""Which fields of a heartbeat the leader accepts.

A node rejects a heartbeat with an unknown field. Each release's responses therefore have a flag for
the fields that it added. An older node can become the leader at any time, so after a rejection the
executor also stops trusting the flags of the newest fields that it sent.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import to_builtins
from msgspec.structs import replace

from shard_coordinator.protocol import Heartbeat, HeartbeatAnswer

FEATURES: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "0.16.0": {"accepts_health": ("health",)},
    "0.8.0": {"accepts_jobs": ("jobs", "wants_probe", "process.job_slots")},
    "0.7.0": {
        "accepts_extensions": (
            "child_errors",
            "failing.*.is_scheduled",
            "failing.*.may_have_worked",
            "failing.*.needs_job",
            "failing.*.worked_before",
            "key_list.is_stale",
            "process.busy_ratio",
            "process.move_pause_s",
        )
    },
    "0.6.0": {
        "accepts_notice": ("notice", "job_ages", "key_list", "runs_tasks", "failing.*.did_work")
    },
    "0.5.0": {
        "accepts_failing": ("failing", "warning"),
        "accepts_store": (
            "traffic.store_error",
            "traffic.store_failing_s",
            "traffic.store_worked_s",
        ),
    },
    "0.4.0": {
        "accepts_waiting": ("busy", "waiting", "interrupted", "other_work"),
        "accepts_traffic": ("traffic",),
    },
    # These are also dropped together if `starting` has made the body too large.
    "0.2.0 and 0.3.0": {
        "accepts_starting": ("starting", "memory"),
        "release_timeout_s": ("stopping", "connected"),  # its presence is the flag
    },
}
"""By release, newest first: each flag of a response, and the fields that it admits.

A field is a path in the heartbeat's JSON, in which `*` stands for any key.
"""

# The API's defaults, used until the first response. It has no flag.
NO_RESPONSE: Final = HeartbeatAnswer(lease_ttl_s=10.0, heartbeat_interval_s=2.0, cursor="")

_FLAG_BY_FIELD: Final = {
    field: flag for flags in FEATURES.values() for flag in flags for field in flags[flag]
}


def admits(features: HeartbeatAnswer, field: str) -> bool:
    """Whether a heartbeat may have this field of the table."""
    flag = _FLAG_BY_FIELD[field]
    return getattr(features, flag) is not getattr(NO_RESPONSE, flag)


def without_newest(features: HeartbeatAnswer, rejected: Heartbeat) -> HeartbeatAnswer | None:
    """Clear the flags of the newest release whose fields were sent. Return None if none were."""
    body = to_builtins(rejected)
    for flags in FEATURES.values():
        if any(_has(body, field.split(".")) for fields in flags.values() for field in fields):
            return replace(features, **{flag: getattr(NO_RESPONSE, flag) for flag in flags})
    return None


def _has(value: object, path: Sequence[str]) -> bool:
    if not path:
        return True
    if not isinstance(value, dict):
        return False
    names = value if path[0] == "*" else value.keys() & {path[0]}
    return any(_has(value[name], path[1:]) for name in names)
