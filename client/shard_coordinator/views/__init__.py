"""Response types of the administrative API, version 1.

Optional fields have defaults and unknown fields are ignored, so clients and nodes of different
versions work together. Utilisation is load divided by capacity.
"""

# Nodes also send the records whose fields have a `#:` comment or a docstring. Those texts are the
# descriptions in the OpenAPI document.

from shard_coordinator.views.balance import (
    BalanceView,
    DominantShard,
    ExecutorShare,
    HoldsPage,
    HoldView,
    PassView,
    PauseView,
)
from shard_coordinator.views.cluster import ClusterView, EpochFloor, NodeView
from shard_coordinator.views.decisions import (
    DecisionDetails,
    DecisionView,
    HistoryView,
    PassRow,
    RealisedView,
)
from shard_coordinator.views.drains import BlockedShard, DrainsPage, DrainView
from shard_coordinator.views.dry_runs import DryRunAnswer, RoomView
from shard_coordinator.views.events import EventsPage, EventView
from shard_coordinator.views.executors import (
    AwaitedWork,
    CordonView,
    ExecutorsPage,
    ExecutorView,
    HostView,
    ReturningExecutor,
    TrafficView,
    ZoneView,
)
from shard_coordinator.views.jobs import (
    JobList,
    JobRunView,
    JobShards,
    JobShardView,
    JobSummary,
    JobView,
)
from shard_coordinator.views.namespaces import (
    AlarmView,
    MassFailureView,
    NamespacesPage,
    NamespaceView,
    PoolsPage,
    PoolView,
)
from shard_coordinator.views.plans import (
    CapacityRow,
    CapacityView,
    FleetView,
    PlannedMove,
    PlanView,
    RejectedMove,
    WhatIfView,
    ZoneLossView,
)
from shard_coordinator.views.policies import BalancerPolicy, HandoffPolicy, Policy, Pool
from shard_coordinator.views.requests import ExecutorRequestsView, RequestsView, ShardRequestsView
from shard_coordinator.views.shards import (
    DeclareAnswer,
    NotThere,
    ShardErrorView,
    ShardsPage,
    ShardThen,
    ShardView,
    Strike,
    WakesPage,
    WakeView,
)

__all__ = [
    "AlarmView",
    "AwaitedWork",
    "BalanceView",
    "BalancerPolicy",
    "BlockedShard",
    "CapacityRow",
    "CapacityView",
    "ClusterView",
    "CordonView",
    "DecisionDetails",
    "DecisionView",
    "DeclareAnswer",
    "DominantShard",
    "DrainView",
    "DrainsPage",
    "DryRunAnswer",
    "EpochFloor",
    "EventView",
    "EventsPage",
    "ExecutorRequestsView",
    "ExecutorShare",
    "ExecutorView",
    "ExecutorsPage",
    "FleetView",
    "HandoffPolicy",
    "HistoryView",
    "HoldView",
    "HoldsPage",
    "HostView",
    "JobList",
    "JobRunView",
    "JobShardView",
    "JobShards",
    "JobSummary",
    "JobView",
    "MassFailureView",
    "NamespaceView",
    "NamespacesPage",
    "NodeView",
    "NotThere",
    "PassRow",
    "PassView",
    "PauseView",
    "PlanView",
    "PlannedMove",
    "Policy",
    "Pool",
    "PoolView",
    "PoolsPage",
    "RealisedView",
    "RejectedMove",
    "RequestsView",
    "ReturningExecutor",
    "RoomView",
    "ShardErrorView",
    "ShardRequestsView",
    "ShardThen",
    "ShardView",
    "ShardsPage",
    "Strike",
    "TrafficView",
    "WakeView",
    "WakesPage",
    "WhatIfView",
    "ZoneLossView",
    "ZoneView",
]
