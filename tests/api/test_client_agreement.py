"""The kit's requests and records must match the node's, which are defined separately.

Each function in the kit's `calls` module builds a `Call`: a request and the type of its response
(`answer`). `SAMPLES` has examples for every function. The tests compare them with the node's route
table and schemas, without running a node.

The sample values are arbitrary: only their types and formats matter. A `*_verb` function sends the
action that its argument names, such as cordon or pin.
"""

import inspect
import json
from typing import Any, get_args
from urllib.parse import parse_qsl

import msgspec
import pytest

from coordinator.api.dispatch.route import Route
from coordinator.api.http.problems import Problem
from coordinator.api.schemas.actions import DryRunResponse
from coordinator.api.schemas.data_plane import HeartbeatRequest
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy
from shard_coordinator import calls, protocol, views
from shard_coordinator.calls import Call
from tests.api.responses import find_route

SHARD_EPOCH = protocol.EpochRef("a", 1)
NS = "ns"
POOL = views.Pool("europe", prefixes=("eu/",), zones=("eu-west",))
NAMESPACE_WITH_POOL = views.NamespaceView(
    namespace=NS, kind="open", policy=views.Policy(pools=(POOL,))
)
SAMPLES: dict[str, list[Call[Any]]] = {
    "heartbeat": [
        calls.heartbeat(
            NS,
            "e",
            protocol.Heartbeat(
                incarnation="i",
                sequence=1,
                shards={"a": protocol.HeldShard(1, 0.5), "b": protocol.HeldShard(2)},
                status="leaving",
                joining=True,
                host="h",
                address="a:1",
                zone="z",
                capacity=2.0,
                version="v",
                labels={"k": "v"},
                process=protocol.ProcessSignals(0.1, 0.2, 3),
            ),
        )
    ],
    "assignments": [calls.assignments(NS, "e", "i", after="c:1", wait_s=30.0)],
    "acks": [
        calls.acks(
            NS,
            "e",
            protocol.Acks("i", [SHARD_EPOCH], [SHARD_EPOCH], [protocol.FailedStart("a", 1, "why")]),
        )
    ],
    "deregister": [calls.deregister(NS, "e", "i")],
    "owner": [calls.owner(NS, "a/b")],
    "owners": [calls.owners(NS, ["a/b", "c"])],
    "routing": [
        calls.routing(NS, after=None, wait_s=0.0),
        calls.routing(NS, after="c:1", wait_s=0.25),
    ],
    "create_namespace": [
        calls.create_namespace(NS, "fixed", 8, {"balancer": {"mode": "off"}}),
        calls.create_namespace(NS, "open", None, None),
    ],
    "namespaces": [calls.namespaces()],
    "namespace": [calls.namespace(NS)],
    "change_policy": [calls.change_policy(NS, {"lease_ttl_s": 9.0}, '"1"')],
    "delete_namespace": [calls.delete_namespace(NS, force=True)],
    "executors": [calls.executors(NS, host="h", status="drained")],
    "executor": [calls.executor(NS, "e")],
    "drain_executor": [
        calls.drain_executor(NS, "e", "why"),
        calls.drain_executor(NS, "e", "why", force=True, expires_in_s=60.0),
    ],
    "executor_verb": [
        *(calls.executor_verb(NS, "e", verb, "why") for verb in get_args(calls.Verb)),
        calls.executor_verb(NS, "e", "cordon", "why", expires_in_s=60.0),
    ],
    "evict_executor": [calls.evict_executor(NS, "e", "why", force=True, incarnation="i")],
    "drain_host": [
        calls.drain_host(NS, "h", "why"),
        calls.drain_host(NS, "h", "why", force=True, expires_in_s=60.0),
    ],
    "host_verb": [
        *(calls.host_verb(NS, "h", verb, "why") for verb in get_args(calls.Verb)),
        calls.host_verb(NS, "h", "cordon", "why", expires_in_s=60.0),
    ],
    "drain_zone": [calls.drain_zone(NS, "z", "why", force=True, expires_in_s=60.0)],
    "zone_verb": [calls.zone_verb(NS, "z", verb, "why") for verb in get_args(calls.Verb)],
    "pools": [calls.pools(NS)],
    "set_pool": [calls.set_pool(NAMESPACE_WITH_POOL, POOL, "why")],
    "delete_pool": [calls.delete_pool(NAMESPACE_WITH_POOL, "europe", "why")],
    "drains": [calls.drains(NS)],
    "drain": [calls.drain(NS, "d-1")],
    "shards": [
        calls.shards(NS, executor="e", state="owned", sort="load", limit=5, page="Mg"),
    ],
    "shard": [calls.shard(NS, "a/b"), calls.shard(NS, "a", "2026-11-30T03:10:00Z")],
    "shard_verb": [
        calls.shard_verb(NS, "a", "drain", {"reason": "why"}),
        calls.shard_verb(NS, "a", "undrain", {"reason": "why"}),
        calls.shard_verb(NS, "a", "pin", {"executor": "e", "reason": "why", "expires_in_s": 5.0}),
        calls.shard_verb(NS, "a", "unpin", {"reason": "why"}),
        calls.shard_verb(NS, "a", "move", {"to": "e", "reason": "why"}),
    ],
    "declare_shards": [calls.declare_shards(NS, ["a", "b"])],
    "retire_shard": [calls.retire_shard(NS, "a")],
    "balance": [calls.balance(NS)],
    "balance_now": [calls.balance_now(NS)],
    "holds": [calls.holds()],
    "balance_verb": [
        calls.balance_verb(NS, "pause", reason="why", expires_in_s=5.0),
        calls.balance_verb(NS, "resume", reason="why", expires_in_s=None),
    ],
    "balance_plan": [calls.balance_plan(NS, "tight")],
    "what_if": [
        calls.what_if(NS),
        calls.what_if(
            NS,
            executors=8,
            without_hosts=["h"],
            without_executors=["e"],
            policy={"balancer": {"stop_gap": 0.05}},
        ),
    ],
    "capacity": [calls.capacity(NS, "8-16"), calls.capacity(NS, None)],
    "balance_history": [calls.balance_history(NS)],
    "decision": [calls.decision(NS, "17")],
    "events": [
        calls.events(NS),
        calls.events(
            NS,
            after="c:1",
            wait_s=5.0,
            kinds=("executor_lost", "shard_parked"),
            shard="a/b",
            executor="e",
            host="h",
            since="2026-11-30T03:10:00Z",
            until="2026-11-30T04:10:00.5Z",
            orders=True,
            limit=5,
        ),
    ],
    "undo": [calls.undo(NS, 4097, "why")],
    "mass_failure": [calls.mass_failure(NS)],
    "proceed_mass_failure": [calls.proceed_mass_failure(NS, "why")],
    "cluster": [calls.cluster()],
    "transfer_leadership": [calls.transfer_leadership("n2"), calls.transfer_leadership(None)],
    "raise_epoch_floor": [calls.raise_epoch_floor(7, "why")],
    "remove_member": [calls.remove_member("n2")],
    "move_member": [
        calls.move_member("n2", "http://h", "h:1"),
        calls.move_member("n2", "http://h", None),
    ],
    "dry_run": [calls.dry_run(calls.retire_shard(NS, "a"))],
}
ALL_CALLS = [(name, call) for name, calls in SAMPLES.items() for call in calls]


def test_every_request_of_the_client_is_sampled():
    public = {
        name
        for name, value in vars(calls).items()
        if inspect.isfunction(value)
        and value.__module__ == calls.__name__
        and not name.startswith("_")
    }
    helpers = {
        "find_pool",
        "mutation",
        "namespace_path",
        "shard_path",
        "quote_segment",
        "read",
        "read_from_leader",
    }
    assert public - helpers == set(SAMPLES)


def route_for(call: Call[Any]) -> Route:
    route = find_route(call.method, call.path)
    assert route is not None, (call.method, call.path)
    return route


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_node_accepts_the_clients_request(name: str, call: Call[Any]):
    route = route_for(call)
    parameters = {parameter.name: parameter for parameter in route.parameters}
    sent = dict(parse_qsl(call.target.partition("?")[2]))
    assert set(sent) <= set(parameters), name
    for key, value in sent.items():
        assert not parameters[key].choices or value in parameters[key].choices
    assert {p.name for p in route.parameters if p.is_required} <= set(sent)
    if route.body is None:
        assert call.body is None
    elif call.body is not None:
        msgspec.json.decode(call.body, type=route.body)
    else:
        assert route.body_is_optional


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_client_call_options_match_the_route(name: str, call: Call[Any]):
    route = route_for(call)
    # Every mutation of the kit is an operator action on the node.
    assert route.is_action or not call.is_mutation, name
    # The kit must know which writes only the leader can serve.
    is_leader_only_write = route.leader.value == "must" and route.method != "GET"
    assert call.needs_leader or not is_leader_only_write, name


def structs(kind: Any) -> list[type[msgspec.Struct]]:
    """The records inside a type."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return [kind]
    return [struct for part in get_args(kind) for struct in structs(part)]


def missing_fields(kit_type: Any, node_type: Any, at: str) -> list[str]:
    """Fields that the client reads and the node does not send."""
    if kit_type in (views.Policy, views.BalancerPolicy, views.HandoffPolicy):
        return []  # fields with defaults may come from newer nodes
    node_fields = {field.name: field for field in msgspec.structs.fields(node_type)}
    missing_paths = []
    for field in msgspec.structs.fields(kit_type):
        path = f"{at}.{field.name}"
        match = node_fields.get(field.name)
        if match is None:
            missing_paths.append(path)
            continue
        for kit_part, node_part in zip(structs(field.type), structs(match.type), strict=False):
            missing_paths += missing_fields(kit_part, node_part, path)
    return missing_paths


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_the_node_sends_every_field_the_client_reads(name: str, call: Call[Any]):
    route = route_for(call)
    if call.answer is type(None):
        assert 204 in route.statuses, name
        return
    node_type = DryRunResponse if name == "dry_run" else route.response
    assert missing_fields(call.answer, node_type, call.answer.__name__) == []


def test_the_node_sends_every_problem_field_that_the_client_reads():
    assert missing_fields(protocol.Problem, Problem, "Problem") == []


def test_the_client_sends_no_field_of_a_heartbeat_that_the_node_refuses():
    kit_fields = {field.name for field in msgspec.structs.fields(protocol.Heartbeat)}
    assert kit_fields <= {field.name for field in msgspec.structs.fields(HeartbeatRequest)}


@pytest.mark.parametrize(
    ("kit_type", "node_type"),
    [
        (views.Policy, Policy),
        (views.BalancerPolicy, BalancerPolicy),
        (views.HandoffPolicy, HandoffPolicy),
    ],
)
def test_the_client_knows_the_nodes_defaults(kit_type: type, node_type: type):
    node_defaults = json.loads(msgspec.json.encode(node_type()))
    kit_defaults = json.loads(msgspec.json.encode(kit_type()))
    scalars = {name for name in node_defaults if not isinstance(node_defaults[name], dict)}
    assert set(node_defaults) <= set(kit_defaults)
    assert {name: kit_defaults[name] for name in scalars} == {
        name: node_defaults[name] for name in scalars
    }
