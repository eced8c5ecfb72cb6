"""In a request, null for a list or a map means that the field is omitted. Go sends it for nil."""

import json

import msgspec
import pytest

from coordinator.api.http import encoding
from coordinator.api.http.problems import ApiError
from coordinator.api.routes import ROUTES

DECODERS = {route.operation_id: route.make_decoder() for route in ROUTES}
HEARTBEAT = {"incarnation": "a", "sequence": 2**53 - 1, "shards": {"é": {"epoch": 7, "load": 0.1}}}
SAVED = {"saved_at_ms": 1}
ACKS = ["released", "prepared", "failed", "idle", "finished", "failed_stops"]


def decode(operation, body):
    text = body if isinstance(body, str) else json.dumps(body, indent=1)
    return DECODERS[operation]({"Content-Type": encoding.JSON}, text.encode())


def nulls(*names):
    return dict.fromkeys(names)


@pytest.mark.parametrize(
    ("operation", "with_nulls", "equivalent"),
    [
        (
            "executors.heartbeat",
            HEARTBEAT
            | nulls("labels", "starting", "stopping", "connected", "busy", "waiting", "last_held")
            | nulls("memory", "failing", "traffic"),
            HEARTBEAT,
        ),
        (
            "executors.heartbeat",
            HEARTBEAT | {"traffic": {"local": 1} | nulls("errors", "unreachable")},
            HEARTBEAT | {"traffic": {"local": 1}},
        ),
        ("executors.acks", {"incarnation": "a"} | nulls(*ACKS), {"incarnation": "a"}),
        ("routers.owners", nulls("keys"), {"keys": []}),
        ("outlook.what_if", nulls("without_hosts", "without_executors"), {}),
        ("backup.restore_records", SAVED | nulls("shards", "drains", "cordons"), SAVED),
        # An empty list would delete the pools, and this other null removes a limit.
        (
            "namespaces.change",
            {"policy": nulls("pools", "poison_threshold")},
            {"policy": nulls("poison_threshold")},
        ),
        (
            "namespaces.change",
            {"policy": {"pools": [{"name": "p", "keys": ["k"]} | nulls("zones", "labels")]}},
            {"policy": {"pools": [{"name": "p", "keys": ["k"]}]}},
        ),
        (
            "executors.heartbeat",
            HEARTBEAT | {"jobs": {"sync": nulls("failures", "running", "overdue")}},
            HEARTBEAT | {"jobs": {"sync": {}}},
        ),
    ],
)
def test_null_is_an_omitted_list_or_map(operation, with_nulls, equivalent):
    assert decode(operation, with_nulls) == decode(operation, equivalent)


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"joining": None}, "joining"),
        ({"busy": [None]}, "busy[0]"),
        ({"shards": {"a": None}}, "shards[...]"),
        ({"traffic": {"errors": None, "local": -1}}, "traffic.local"),
        ({"traffic": []}, "traffic"),
        ({"bussy": None}, "body"),
    ],
)
def test_other_mistakes_beside_a_null_list_are_named(fields, path):
    with pytest.raises(ApiError) as raised:
        decode("executors.heartbeat", nulls("starting") | HEARTBEAT | fields)
    problem = json.loads(raised.value.encode(request_id="", leader=None))
    assert problem["errors"][0]["path"] == path


@pytest.mark.parametrize(
    "text",
    [
        "null",
        '{"policy": {"pools": null}',
        '{"policy": {"pools": null, "pools": []}}',
        '{"policy": {"pools": null}, "x": ' + "[" * 50_000,
    ],
    ids=["no object", "cut off", "duplicate key", "deeply nested"],
)
def test_malformed_body_with_a_null_is_invalid(text):
    with pytest.raises(ApiError) as raised:
        decode("namespaces.change", text)
    assert raised.value.reason == "invalid"


def test_a_body_without_such_nulls_is_decoded_once(monkeypatch):
    monkeypatch.delattr(encoding, "without_null_collections")
    body = HEARTBEAT | nulls("memory")
    assert msgspec.to_builtins(decode("executors.heartbeat", body).shards) == HEARTBEAT["shards"]
    with pytest.raises(ApiError):
        decode("executors.heartbeat", body | {"sequence": -1})
