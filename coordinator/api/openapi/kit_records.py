"""The schemas of the responses that a node builds from the kit's own records.

The kit must read older and newer nodes, so its records give most fields a default, and declare
enumerations as `str`. The document describes this node, which sends every field, and only the
values that it knows.
"""

from typing import Any, Final, Literal

from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.core.model.shard import StrikeKind
from coordinator.core.tracking.job_runs import RunState
from shard_coordinator import views
from shard_coordinator.wire import protocol

_GroupStatus = Literal["active", "cordoned", "draining"]

ENUMERATIONS: Final[dict[tuple[type, str], Any]] = {
    (protocol.RoutedExecutor, "status"): SchedulingStatus,
    (views.AlarmView, "alarm"): Literal["mass_failure"],
    (views.DecisionView, "effect"): Literal["pending", "measured"],
    (views.HostView, "status"): _GroupStatus,
    (views.JobRunView, "state"): RunState,
    (views.MassFailureView, "state"): Literal["none", "holding", "proceeded"],
    (views.Strike, "kind"): StrikeKind,
    (views.ZoneView, "status"): _GroupStatus,
}
"""The values that a node sends, by record and field."""


def is_kit_record(record: type) -> bool:
    """Return whether the kit declares the record."""
    return record.__module__ in {views.__name__, protocol.__name__}


def require_every_field(schema: dict[str, Any]) -> None:
    """Make all properties of a record's schema required, and remove their defaults."""
    schema["required"] = list(schema["properties"])
    for field in schema["properties"].values():
        field.pop("default", None)
