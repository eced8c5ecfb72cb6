"""The schemas of the responses that a node builds from the kit's records, or from subclasses.

The kit must read older and newer nodes, so its records give most fields a default, and declare
enumerations as `str`. The document describes this node, which sends every field, and only the
values that it knows.
"""

from typing import Any, Final, Literal

from msgspec import UNSET, structs

from coordinator.api.schemas.balance import BalanceResponse
from coordinator.api.schemas.cluster import ClusterResponse
from coordinator.api.schemas.data_plane import SchedulingStatus
from coordinator.api.schemas.executors import DrainState, ExecutorView
from coordinator.api.schemas.namespaces import NamespaceView
from coordinator.api.schemas.shards import ShardView
from coordinator.core.model.events import EventKind
from coordinator.core.model.policy import BalancerMode
from coordinator.core.model.shard import ParkCause, ShardState, StrikeKind
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.drains import Result
from coordinator.core.queries.jobs import JobState
from coordinator.core.queries.shard_health import Health
from coordinator.core.tracking.job_runs import RunState
from shard_coordinator import views
from shard_coordinator.wire import protocol

_BalancedBy = Literal["load", "count"]
_GroupStatus = Literal["active", "cordoned", "draining"]

SENT_TYPES: Final[dict[tuple[type, str], Any]] = {
    (BalanceResponse, "by"): _BalancedBy,
    (BalanceResponse, "mode"): BalancerMode,
    (ClusterResponse, "storage"): Literal["memory", "journal"],
    (ExecutorView, "status"): SchedulingStatus,
    (NamespaceView, "kind"): NamespaceKind,
    (ShardView, "health"): Health | None,
    (ShardView, "state"): ShardState,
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
    (views.PlanView, "by"): _BalancedBy,
    (views.Strike, "kind"): StrikeKind,
    (views.ZoneView, "status"): _GroupStatus,
}
"""The type that a node sends, by record and field, where the kit accepts more."""


def is_kit_record(record: type) -> bool:
    """Return whether the kit declares the record or one of its base classes."""
    return any(base.__module__.startswith("shard_coordinator.") for base in record.__mro__)


def sent_fields(record: type) -> list[str]:
    """Return the fields that a node always sends: all but those that it declares as `UNSET`."""
    return [field.name for field in structs.fields(record) if field.default is not UNSET]


def require_sent_fields(record: type, schema: dict[str, Any]) -> None:
    """Make the fields that a node always sends required, and remove the kit's defaults."""
    schema["required"] = sent_fields(record)
    for field in schema["properties"].values():
        field.pop("default", None)
