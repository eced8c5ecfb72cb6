"""The kit and a node can decode each other's records, and a node fills those that they share.

Where a node has a record of its own, it is compared with the kit's in the same message.
"""

import ast
import importlib
import inspect
import pkgutil
import sys
from collections.abc import Iterator
from typing import get_type_hints

import msgspec
import pytest
from msgspec import inspect as shapes

from coordinator.api.http.problems import Problem
from coordinator.api.openapi.kit_records import SENT_TYPES, is_kit_record, sent_fields
from coordinator.api.schemas.actions import DryRunResponse
from shard_coordinator import views
from shard_coordinator.wire import messages, ports, protocol, requests, traffic
from tests.api.responses import find_route
from tests.api.sample_calls import SAMPLES

NOT_SENT = {protocol.MissingOwner: {"title", "instance", "leader", "errors"}}
"""Fields that a record of the kit inherits, with their defaults, and that no node sends for it."""


def fields_of(record: type) -> dict[str, shapes.Field]:
    return {field.encode_name: field for field in shapes.type_info(record).fields}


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


def records_in(shape: shapes.Type) -> list[type]:
    """The outermost records in a type, such as `A` in `list[A] | None`."""
    match shape:
        case shapes.StructType() | shapes.DataclassType():
            return [shape.cls]
        case shapes.UnionType():
            return [record for member_type in shape.types for record in records_in(member_type)]
        case (
            shapes.Metadata(type=inner)
            | shapes.CollectionType(item_type=inner)
            | shapes.DictType(value_type=inner)
        ):
            return records_in(inner)
        case _:
            return []


def nested_pairs(kit: type, node: type) -> Iterator[tuple[type, type]]:
    """Yield two records, and each pair of records that they have in the same field."""
    yield kit, node
    node_fields = fields_of(node)
    for name, field in fields_of(kit).items():
        node_parts = records_in(node_fields[name].type) if name in node_fields else []
        for pair in zip(records_in(field.type), node_parts, strict=False):
            yield from nested_pairs(*pair)


def all_pairs(bodies: set[tuple[type, type]]) -> list[tuple[type, type]]:
    return sorted({pair for body in bodies for pair in nested_pairs(*body)}, key=str)


REQUESTS = all_pairs(
    {
        (record, find_route(call.method, call.path).body)
        for name, record in {
            "heartbeat": protocol.Heartbeat,
            "acks": protocol.Acks,
            "offer_idle": protocol.IdleOffer,
            "jobs": protocol.JobsRequest,
            "report_unreachable": ports.RouterReport,
        }.items()
        for call in SAMPLES[name]
    }
)
RESPONSES = all_pairs(
    {
        (call.answer, find_route(call.method, call.path).response)
        for name, samples in SAMPLES.items()
        for call in samples
        if call.answer is not type(None) and name != "dry_run"
    }
    | {(views.DryRunAnswer, DryRunResponse), (protocol.Problem, Problem)}
)
POLICIES = {views.Policy, views.BalancerPolicy, views.HandoffPolicy, views.Pool}


def class_name(record: type) -> str:
    return record.__name__


@pytest.mark.parametrize(("kit", "node"), REQUESTS, ids=class_name)
def test_nodes_can_decode_every_request_of_the_kit(kit: type, node: type):
    sent, read = fields_of(kit), fields_of(node)
    assert sent.keys() == read.keys() - {"is_repeat"}
    for name in sent:
        assert json_types(sent[name].type) <= json_types(read[name].type), name
        assert sent[name].required or not read[name].required, name


@pytest.mark.parametrize(
    ("kit", "node"), [(kit, node) for kit, node in RESPONSES if kit is not node], ids=class_name
)
def test_the_kit_can_decode_every_response(kit: type, node: type):
    sent, read = fields_of(node), fields_of(kit)
    for name in NOT_SENT.get(kit, ()):
        assert not read.pop(name).required, name
    assert read.keys() <= sent.keys(), "the kit reads a field that no node sends"
    if kit in POLICIES:  # the node's are dataclasses, and are always sent whole
        assert {name: json_types(field.type) for name, field in read.items()} == {
            name: json_types(field.type) for name, field in sent.items()
        }
        return
    for name in read:
        # A record with `omit_defaults` leaves out the fields that have their default value.
        is_always_sent = sent[name].required or not node.__struct_config__.omit_defaults
        assert is_always_sent or not read[name].required, name
        omitted = {"null"} if not is_always_sent and sent[name].default is None else set()
        assert json_types(sent[name].type) - omitted <= json_types(read[name].type), name


def records_declared_in(*modules) -> set[type]:
    return {
        cls
        for module in modules
        for name, cls in inspect.getmembers(module, inspect.isclass)
        if issubclass(cls, msgspec.Struct) and cls.__module__ == module.__name__
        if not name.startswith("_")  # a base class, whose fields its subclasses have
    }


VIEWS = records_declared_in(
    *(
        importlib.import_module(f"{views.__name__}.{module.name}")
        for module in pkgutil.iter_modules(views.__path__)
    )
)


def test_every_view_is_exported():
    """Users import a view from the package, and so does a pickle of an earlier release."""
    assert {view.__name__: view for view in VIEWS} == {
        name: getattr(views, name) for name in views.__all__
    }


def test_every_record_of_the_kit_is_part_of_a_tested_message():
    declared = VIEWS | records_declared_in(messages, ports, protocol, requests, traffic)
    bases = {views.RequestsView}  # only its subclasses are sent
    assert declared == {kit for kit, _ in REQUESTS + RESPONSES} | bases


@pytest.mark.parametrize(("record", "field"), SENT_TYPES)
def test_the_kit_accepts_the_published_type_and_a_value_that_a_newer_node_adds(record, field: str):
    read, sent = get_type_hints(record)[field], SENT_TYPES[record, field]
    assert json_types(shapes.type_info(sent)) <= json_types(shapes.type_info(read))
    assert '"enum"' not in msgspec.json.encode(msgspec.json.schema(read)).decode()


def constructor_calls() -> Iterator[tuple[type, ast.Call, str]]:
    """Yield each call in the node's API that builds a record of the kit, and its location."""
    for path, module in list(sys.modules.items()):
        if not path.startswith("coordinator.api."):
            continue
        for call in ast.walk(ast.parse(inspect.getsource(module))):
            match call:
                case ast.Call(ast.Name(name)):
                    called = getattr(module, name, None)
                case ast.Call(ast.Attribute(ast.Name(owner), name)):
                    called = getattr(getattr(module, owner, None), name, None)
                case _:
                    continue
            if isinstance(called, msgspec.StructMeta) and is_kit_record(called):
                yield called, call, f"{path}:{call.lineno}"


def test_a_node_passes_every_field_of_a_shared_record():
    """The kit's defaults are for older nodes, and would hide a field that a handler forgets."""
    built = set()
    for record, call, location in constructor_calls():
        fields = record.__struct_fields__
        passed = {*fields[: len(call.args)], *(keyword.arg for keyword in call.keywords)}
        if None in passed:  # `**asdict(...)` of a complete record of the base class
            passed = passed - {None} | set(record.__base__.__struct_fields__)
        assert passed >= set(sent_fields(record)), location
        built.add(record)
    assert built >= {node for kit, node in RESPONSES if issubclass(node, kit)}, (
        "call the class directly"
    )
