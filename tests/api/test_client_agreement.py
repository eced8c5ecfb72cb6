"""The kit's requests and records must match the node's, which are defined separately.

Each function in the kit's `calls` module builds a `Call`: a request and the type of its response
(`answer`). `SAMPLES` has example calls for every function, by its name. The tests compare them with
the node's route table and schemas, without running a node.
"""

import inspect
import json
from typing import Any, get_args
from urllib.parse import parse_qsl

import msgspec
import pytest

from coordinator.api.dispatch.route import LeaderForwarding, Route
from coordinator.api.http.problems import Problem
from coordinator.api.schemas.actions import DryRunResponse
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy
from coordinator.core.model.reports import HeartbeatRequest
from shard_coordinator import views
from shard_coordinator.network import calls
from shard_coordinator.network.calls import Call
from shard_coordinator.wire import protocol
from tests.api.responses import find_route
from tests.api.sample_calls import NOT_SENT, SAMPLES

ALL_CALLS = [(name, call) for name, samples in SAMPLES.items() for call in samples]


def test_every_request_of_the_client_is_sampled():
    public = {
        name
        for name, value in vars(calls).items()
        if inspect.isfunction(value)
        and value.__module__ == calls.__name__
        and not name.startswith("_")
    }
    # These public functions are building blocks of the others.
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


def route_of_call(call: Call[Any]) -> Route:
    route = find_route(call.method, call.path)
    assert route is not None, (call.method, call.path)
    return route


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_node_accepts_the_clients_request(name: str, call: Call[Any]):
    route = route_of_call(call)
    parameters = {parameter.name: parameter for parameter in route.parameters}
    sent = dict(parse_qsl(call.target.partition("?")[2]))
    assert set(sent) <= set(parameters), name
    for key, value in sent.items():
        assert not parameters[key].choices or value in parameters[key].choices
    assert {key for key, parameter in parameters.items() if parameter.is_required} <= set(sent)
    if route.body is None:
        assert call.body is None
    elif call.body is not None:
        msgspec.json.decode(call.body, type=route.body)  # raises if the body does not fit
    else:
        assert route.body_is_optional


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_a_call_has_an_idempotency_key_only_if_its_route_accepts_one(name: str, call: Call[Any]):
    """The kit sends a key if `is_mutation` is set, and a route accepts it if `is_action` is set."""
    assert route_of_call(call).is_action or not call.is_mutation, name


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_the_client_knows_which_writes_only_the_leader_serves(name: str, call: Call[Any]):
    route = route_of_call(call)
    is_leader_only_write = route.leader is LeaderForwarding.REQUIRED and route.method != "GET"
    assert call.needs_leader or not is_leader_only_write, name


def structs_in(kind: Any) -> list[type[msgspec.Struct]]:
    """Return the `Struct` classes in a type annotation, such as `A` in `list[A] | None`."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return [kind]
    return [struct for part in get_args(kind) for struct in structs_in(part)]


def missing_fields(kit_type: Any, node_type: Any, parent_path: str) -> list[str]:
    """Return the paths of the fields that the kit reads and the node does not send."""
    if kit_type in (views.Policy, views.BalancerPolicy, views.HandoffPolicy):
        return []  # every field of a policy has a default in the kit, so a node may omit it
    node_fields = {field.name: field for field in msgspec.structs.fields(node_type)}
    missing_paths = []
    for field in msgspec.structs.fields(kit_type):
        path = f"{parent_path}.{field.name}"
        node_field = node_fields.get(field.name)
        if node_field is None:
            if field.name not in NOT_SENT.get(kit_type, ()):
                missing_paths.append(path)
            continue
        for kit_part, node_part in zip(
            structs_in(field.type), structs_in(node_field.type), strict=False
        ):
            missing_paths += missing_fields(kit_part, node_part, path)
    return missing_paths


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_the_node_sends_every_field_the_client_reads(name: str, call: Call[Any]):
    route = route_of_call(call)
    if call.answer is type(None):  # the kit expects no body
        assert 204 in route.statuses, name
        return
    # A dry run returns a preview in place of the route's usual response.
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
    assert set(node_defaults) <= set(kit_defaults)
    for name, default in node_defaults.items():
        if not isinstance(default, dict):  # a nested policy is a case of its own
            assert kit_defaults[name] == default, name
