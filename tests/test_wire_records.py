"""The client and the server can decode each other's requests and responses.

The client does not import the server, so each defines its own msgspec record for every message. The
tables below pair those records.
"""

from typing import NamedTuple

import msgspec
import pytest
from msgspec import inspect as shapes

from coordinator.api.http import problems
from coordinator.api.schemas import (
    actions,
    balance,
    cluster,
    data_plane,
    epochs,
    events,
    executors,
    jobs,
    namespaces,
    plans,
    pools,
    shards,
)
from coordinator.core.model import policy, reports
from shard_coordinator import views
from shard_coordinator.wire import protocol, traffic
from tests.api.sample_calls import NOT_SENT

Record = type[msgspec.Struct]


class WireField(NamedTuple):
    json_types: set[str]
    is_required: bool


def wire_fields(record: Record) -> dict[str, WireField]:
    """Describe each field of the record, by its JSON name."""
    info = shapes.type_info(record)
    assert isinstance(info, shapes.StructType)
    return {
        field.encode_name: WireField(json_types(field.type), field.required)
        for field in info.fields
    }


def json_types(shape: shapes.Type) -> set[str]:
    """The JSON types that a value of this type can have."""
    match shape:
        case shapes.UnionType():
            return {kind for member_type in shape.types for kind in json_types(member_type)}
        case shapes.Metadata():
            return json_types(shape.type)
        case shapes.StrType() | shapes.EnumType() | shapes.LiteralType():
            return {"string"}
        case shapes.IntType() | shapes.FloatType():
            return {"number"}
        case shapes.BoolType():
            return {"boolean"}
        case shapes.NoneType():
            return {"null"}
        case shapes.ListType() | shapes.VarTupleType() | shapes.TupleType():
            return {"array"}
        case shapes.DictType() | shapes.StructType() | shapes.DataclassType():
            return {"object"}
        case _:
            raise TypeError(f"no JSON type is known for {shape}")


REQUESTS: list[tuple[Record, Record]] = [
    # The client's record and the node's record.
    (protocol.HeldShard, reports.HeldShard),
    (protocol.ProcessSignals, reports.ProcessSignals),
    (protocol.Work, reports.RunningWork),
    (protocol.Failures, reports.TaskFailures),
    (traffic.Traffic, reports.TrafficReport),
    (protocol.KeyListReport, reports.KeyListRecord),
    (protocol.MemorySignals, reports.MemorySignals),
    (protocol.HealthReport, reports.HealthReport),
    (protocol.Heartbeat, reports.HeartbeatRequest),
    (protocol.EpochRef, data_plane.ClaimRecord),
    (protocol.FailedStart, data_plane.FailedClaim),
    (protocol.FailedStop, data_plane.FailedStopRecord),
    (protocol.Acks, data_plane.AcksRequest),
    (protocol.JobProgress, jobs.JobProgress),
    (protocol.IdleOffer, data_plane.IdleOfferRequest),
    (protocol.JobsRequest, jobs.JobsRequest),
    (protocol.RequestedRun, jobs.RequestedRun),
    (protocol.JobReport, reports.JobReport),
    (protocol.JobFailure, reports.JobFailure),
]

RESPONSES: list[tuple[Record, Record]] = [
    (protocol.IdleOfferAnswer, data_plane.IdleOfferResponse),
    (protocol.JobsAnswer, jobs.JobsResponse),
    (views.JobView, jobs.JobView),
    (views.JobShardView, jobs.JobShardView),
    (views.JobShards, jobs.JobShards),
    (views.JobSummary, jobs.JobSummary),
    (views.JobList, jobs.JobList),
    (views.JobRunView, jobs.JobRunView),
    # The client's record and the node's record.
    (protocol.HeartbeatAnswer, data_plane.HeartbeatResponse),
    (protocol.Assignment, data_plane.AssignmentRecord),
    (protocol.AssignmentsAnswer, data_plane.AssignmentsResponse),
    (protocol.AcksAnswer, data_plane.CursorResponse),
    (protocol.NextOwner, data_plane.NextOwner),
    (protocol.OwnerAnswer, data_plane.OwnerResponse),
    (protocol.OwnersAnswer, data_plane.OwnersResponse),
    (protocol.MissingOwner, data_plane.MissingOwner),
    (protocol.RoutedExecutor, data_plane.RoutedExecutor),
    (protocol.RoutingAnswer, data_plane.RoutingResponse),
    (protocol.DepartedAnswer, data_plane.DepartedResponse),
    (protocol.Problem, problems.Problem),
    (protocol.FieldProblem, problems.FieldError),
    (views.NamespaceView, namespaces.NamespaceView),
    (views.ExecutorView, executors.ExecutorView),
    (views.TrafficView, executors.TrafficView),
    (views.ReturningExecutor, executors.ReturningExecutor),
    (views.ExecutorsPage, executors.ExecutorsResponse),
    (views.NamespacesPage, namespaces.NamespacesResponse),
    (views.BlockedShard, executors.BlockedShard),
    (views.AwaitedWork, executors.AwaitedWork),
    (views.DrainView, executors.DrainView),
    (views.DrainsPage, executors.DrainsResponse),
    (views.ZoneView, executors.ZoneView),
    (views.HostView, executors.HostView),
    (views.NotThere, shards.RejectedExecutor),
    (views.ShardView, shards.ShardView),
    (views.ShardErrorView, shards.ShardErrorView),
    (views.Strike, shards.StrikeView),
    (views.ShardsPage, shards.ShardsResponse),
    (views.DeclareAnswer, shards.DeclareResponse),
    (views.ExecutorShare, balance.ExecutorShare),
    (views.DominantShard, balance.DominantShard),
    (views.PassView, balance.PassView),
    (views.PauseView, balance.PauseView),
    (views.HoldView, balance.HoldView),
    (views.HoldsPage, balance.HoldsResponse),
    (views.BalanceView, balance.BalanceResponse),
    (views.PlannedMove, balance.PlannedMove),
    (views.RejectedMove, plans.RejectedMove),
    (views.FleetView, plans.FleetView),
    (views.PlanView, plans.PlanResponse),
    (views.WhatIfView, plans.WhatIfResponse),
    (views.ZoneLossView, plans.ZoneLossView),
    (views.PoolView, pools.PoolView),
    (views.PoolsPage, pools.PoolsResponse),
    (views.CapacityRow, plans.CapacityRow),
    (views.CapacityView, plans.CapacityResponse),
    (views.RealisedView, plans.RealisedView),
    (views.DecisionView, plans.DecisionView),
    (views.PassRow, plans.PassRow),
    (views.HistoryView, plans.HistoryResponse),
    (views.DecisionDetails, plans.DecisionResponse),
    (views.AlarmView, namespaces.AlarmView),
    (views.EventView, events.EventView),
    (views.EventsPage, events.EventsResponse),
    (views.MassFailureView, namespaces.MassFailureView),
    (views.EpochFloor, epochs.EpochFloorResponse),
    (views.NodeView, cluster.NodeView),
    (views.ClusterView, cluster.ClusterResponse),
    (views.DryRunAnswer, actions.DryRunResponse),
    (views.RoomView, actions.HeadroomView),
    (views.CordonView, executors.CordonView),
    (views.ShardThen, shards.PastOwner),
]


@pytest.mark.parametrize(("client", "node"), REQUESTS, ids=[node.__name__ for _, node in REQUESTS])
def test_nodes_can_decode_every_client_request(client: Record, node: Record) -> None:
    sent, read = wire_fields(client), wire_fields(node)
    assert sent.keys() == read.keys() - {"is_repeat"}  # only a leader below format 7 asks for it
    for name in sent:
        assert sent[name].json_types <= read[name].json_types, name
        if read[name].is_required:
            assert sent[name].is_required, name


@pytest.mark.parametrize(
    ("client", "node"), RESPONSES, ids=[node.__name__ for _, node in RESPONSES]
)
def test_clients_can_decode_every_node_response(client: Record, node: Record) -> None:
    sent, read = wire_fields(node), wire_fields(client)
    for name in NOT_SENT.get(client, ()):
        assert not read.pop(name).is_required, name
    assert read.keys() <= sent.keys(), "the client reads a field that no node sends"
    for name in read:
        assert sent[name].json_types <= read[name].json_types, name
        # A record with `omit_defaults` leaves out the fields that have their default value.
        is_always_sent = sent[name].is_required or not node.__struct_config__.omit_defaults
        if read[name].is_required:
            assert is_always_sent, name


def test_every_client_record_is_covered_by_these_tests() -> None:
    paired = {client_record for client_record, _ in REQUESTS + RESPONSES}
    known = {
        cls
        for module in (protocol, traffic, views)
        for cls in vars(module).values()
        if isinstance(cls, type)
        and issubclass(cls, msgspec.Struct)
        and cls.__module__ == module.__name__
    }
    # Nodes send policies as the core's dataclasses, not as msgspec records. See the next test.
    policies = {views.Policy, views.BalancerPolicy, views.HandoffPolicy, views.Pool}
    assert known - paired == policies


@pytest.mark.parametrize(
    ("read", "sent"),
    [
        (views.Policy, policy.Policy),
        (views.BalancerPolicy, policy.BalancerPolicy),
        (views.HandoffPolicy, policy.HandoffPolicy),
    ],
    ids=lambda cls: cls.__name__,
)
def test_a_client_reads_every_field_of_a_policy(read: Record, sent: type) -> None:
    info = shapes.type_info(sent)
    assert isinstance(info, shapes.DataclassType)
    sent_fields = {field.encode_name: json_types(field.type) for field in info.fields}
    assert {name: field.json_types for name, field in wire_fields(read).items()} == sent_fields
