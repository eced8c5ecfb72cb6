"""The kit's requests must match the node's routes.

Each function in the kit's `calls` module builds a `Call`: a request and the type of its response
(`answer`). `SAMPLES` has example calls for every function, by its name. The tests compare them with
the node's route table and schemas, without running a node.
"""

import inspect
import json
from typing import Any
from urllib.parse import parse_qsl

import msgspec
import pytest

from coordinator.api.dispatch.route import LeaderForwarding, Route
from coordinator.core.model.policy import BalancerPolicy, HandoffPolicy, Policy
from shard_coordinator import views
from shard_coordinator.network import calls
from shard_coordinator.network.calls import Call
from tests.api.responses import find_route
from tests.api.sample_calls import SAMPLES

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


@pytest.mark.parametrize(("name", "call"), ALL_CALLS)
def test_the_client_expects_no_body_only_where_the_node_sends_none(name: str, call: Call[Any]):
    assert call.answer is not type(None) or 204 in route_of_call(call).statuses, name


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
