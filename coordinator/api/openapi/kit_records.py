"""The schemas of the responses that a node builds from the kit's own records.

The kit must read older and newer nodes, so its records give most fields a default, and declare
enumerations as `str`. The document describes this node, which sends every field, and only the
values that it knows.
"""

from typing import Any, Final, Literal

from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.api.schemas.executors import DrainState
from coordinator.core.model.events import EventKind
from coordinator.core.model.shard import ParkCause, StrikeKind
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.drains import Result
from coordinator.core.queries.jobs import JobState
from coordinator.core.tracking.job_runs import RunState
from shard_coordinator import views
from shard_coordinator.wire import protocol

_GroupStatus = Literal["active", "cordoned", "draining"]

SENT_TYPES: Final[dict[tuple[type, str], Any]] = {
    (protocol.OwnerAnswer, "state"): Literal["owned", "preparing", "releasing"],
    (protocol.RoutedExecutor, "status"): SchedulingStatus,
    (protocol.RoutingAnswer, "park_causes"): dict[str, ParkCause],
    (views.AlarmView, "alarm"): Literal["mass_failure"],
    (views.DecisionView, "effect"): Literal["pending", "measured"],
    (views.DrainView, "backed_off"): list[str],
    (views.DrainView, "result"): Result,
    (views.DrainView, "state"): DrainState,
    (views.EventView, "kind"): EventKind,
    (views.ExecutorShare, "next_shards"): int,
    (views.HoldView, "severity"): Severity,
    (views.HostView, "status"): _GroupStatus,
    (views.JobRunView, "state"): RunState,
    (views.JobShardView, "state"): JobState | None,
    (views.JobView, "state"): JobState | None,
    (views.MassFailureView, "state"): Literal["none", "holding", "proceeded"],
    (views.PlanView, "by"): Literal["load", "count"],
    (views.Strike, "kind"): StrikeKind,
    (views.ZoneView, "status"): _GroupStatus,
}
"""The type that a node sends, by record and field, where the kit accepts more."""
_OPTIONAL_JOB_FIELDS: Final = frozenset({"state", "running_s", "late_s"})
"""A node sends these fields of a `JobView` too, but they were published as optional."""


def is_kit_record(record: type) -> bool:
    """Return whether the kit declares the record."""
    return record.__module__ in {views.__name__, protocol.__name__}


def require_sent_fields(record: type, schema: dict[str, Any]) -> None:
    """Make the fields that a node always sends required, and remove the kit's defaults."""
    schema["required"] = []
    for name, field in schema["properties"].items():
        if issubclass(record, views.JobView) and name in _OPTIONAL_JOB_FIELDS:
            field["default"] = None
        else:
            field.pop("default", None)
            schema["required"].append(name)
