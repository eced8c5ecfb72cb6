"""Checks the product's structure: import rules, source conventions and the wire records.

The client does not import the server, so each defines its own msgspec record for every request and
response. The last section pairs those records and checks that each side can decode what the other
sends.
"""

import ast
import importlib
import json
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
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
    namespaces,
    plans,
    pools,
    shards,
)
from coordinator.core.model import policy
from shard_coordinator import protocol, views

ROOT = Path(__file__).parents[1]
PACKAGES = ("coordinator", "client")

MODULES = sorted(path for name in PACKAGES for path in (ROOT / name).rglob("*.py"))


def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


def location(path: Path, node: ast.AST | None = None) -> str:
    line = f":{node.lineno}" if isinstance(node, ast.stmt | ast.expr) else ""
    return f"{path.relative_to(ROOT)}{line}"


# Imports.


def loaded_by(statement: str) -> set[str]:
    """Modules that a fresh interpreter has loaded after the statement and not before."""
    script = (
        "import json, sys\nbefore = set(sys.modules)\n"
        f"{statement}\n"
        "print(json.dumps(sorted(set(sys.modules) - before)))"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT
    )
    return set(json.loads(result.stdout.splitlines()[-1]))


IMPORT_WHOLE_CORE = (
    "import coordinator.core, importlib, pkgutil\n"
    "for one in pkgutil.walk_packages(coordinator.core.__path__, 'coordinator.core.'):\n"
    "    importlib.import_module(one.name)"
)


def test_the_whole_core_loads_nothing_but_itself_msgspec_and_the_standard_library() -> None:
    """msgspec itself loads `uuid`. The import contracts keep the core from importing that."""
    loaded = loaded_by(IMPORT_WHOLE_CORE) - loaded_by("import msgspec")
    third_party = {name for name in loaded if name.split(".")[0] not in sys.stdlib_module_names}
    outside = {name for name in third_party if not f"{name}.".startswith("coordinator.core.")}
    assert outside == {"coordinator"}  # the core's parent package
    for forbidden in ("asyncio", "socket", "random", "logging", "threading", "uuid"):
        assert forbidden not in loaded


@pytest.mark.parametrize("package", ["coordinator", "shard_coordinator"])
def test_there_is_no_import_cycle(package: str) -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    graph = grimp.build_graph(package, cache_dir=None)
    assert graph.count_imports() > 0
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError, which lists the cycle


def test_import_contracts_hold() -> None:
    command = [Path(sys.executable).with_name("lint-imports"), "--no-cache"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert result.returncode == 0, result.stdout


def test_only_the_tests_of_the_benchmarks_import_them() -> None:
    graph = grimp.build_graph("tests", "bench", cache_dir=None)
    importers = {
        entry["importer"] for entry in graph.find_matching_direct_imports("tests.** -> bench.**")
    }
    assert importers
    assert {name for name in importers if not name.startswith("tests.bench.")} == set()


def modules_of(source: str) -> list[Path]:
    base = ROOT / source.replace(".", "/")
    return [path for path in MODULES if path == base.with_suffix(".py") or base in path.parents]


CLIENT_DEPENDENCIES = {
    "aiohttp",
    "msgspec",
    "orjson",
    # What aiohttp itself needs.
    "aiohappyeyeballs",
    "aiosignal",
    "attr",
    "attrs",
    "frozenlist",
    "idna",
    "multidict",
    "propcache",
    "typing_extensions",
    "yarl",
    "cython_runtime",
}


def test_importing_the_client_loads_only_its_declared_dependencies() -> None:
    packages = {name.split(".")[0] for name in loaded_by("import shard_coordinator")}
    third_party = {
        name for name in packages - sys.stdlib_module_names if not name.startswith("_cython_")
    }
    assert third_party - {"shard_coordinator"} <= CLIENT_DEPENDENCIES


def test_every_module_can_be_imported() -> None:
    for path in MODULES:
        if path.name != "__main__.py":
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            assert importlib.import_module(name.removesuffix(".__init__")).__doc__


# Source conventions.


def test_every_module_has_a_docstring() -> None:
    assert [location(path) for path in MODULES if not ast.get_docstring(parse(path))] == []


def test_the_product_contains_no_assert_statements() -> None:
    asserts = [
        location(path, node)
        for path in MODULES
        for node in ast.walk(parse(path))
        if isinstance(node, ast.Assert)
    ]
    assert asserts == []


def test_the_core_never_loops_directly_over_a_set() -> None:
    """A set's order differs between processes, so replicas would diverge. Sort it first."""
    offending = [
        location(path, node.iter)
        for path in modules_of("coordinator.core")
        for node in ast.walk(parse(path))
        if isinstance(node, ast.For | ast.comprehension) and _is_set(node.iter)
    ]
    assert offending == []


def _is_set(node: ast.expr) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in ("set", "frozenset")
    return isinstance(node, ast.Set | ast.SetComp)


# Agreement between the client's and the server's records.

Record = type[msgspec.Struct]


def wire_fields(record: Record) -> dict[str, tuple[set[str], bool]]:
    """Map each field's JSON name to its possible JSON types and whether it is required."""
    info = shapes.type_info(record)
    assert isinstance(info, shapes.StructType)
    return {field.encode_name: (json_types(field.type), field.required) for field in info.fields}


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
            raise TypeError(f"{shape}?")


REQUESTS: list[tuple[Record, Record, set[str]]] = [
    # The client's record, the node's record, and the fields that this client does not send yet.
    (protocol.HeldShard, data_plane.HeldShard, set()),
    (protocol.ProcessSignals, data_plane.ProcessSignals, set()),
    (protocol.Heartbeat, data_plane.HeartbeatRequest, set()),
    (protocol.EpochRef, data_plane.ClaimRecord, set()),
    (protocol.FailedStart, data_plane.FailedClaim, set()),
    (protocol.FailedStop, data_plane.FailedStopRecord, set()),
    (protocol.Acks, data_plane.AcksRequest, set()),
]

RESPONSES: list[tuple[Record, Record]] = [
    # The client's record and the node's record.
    (protocol.HeartbeatAnswer, data_plane.HeartbeatResponse),
    (protocol.Assignment, data_plane.AssignmentRecord),
    (protocol.AssignmentsAnswer, data_plane.AssignmentsResponse),
    (protocol.AcksAnswer, data_plane.CursorResponse),
    (protocol.NextOwner, data_plane.NextOwner),
    (protocol.OwnerAnswer, data_plane.OwnerResponse),
    (protocol.OwnersAnswer, data_plane.OwnersResponse),
    (protocol.RoutedExecutor, data_plane.RoutedExecutor),
    (protocol.RoutingAnswer, data_plane.RoutingResponse),
    (protocol.Problem, problems.Problem),
    (protocol.FieldProblem, problems.FieldError),
    (views.NamespaceView, namespaces.NamespaceView),
    (views.ExecutorView, executors.ExecutorView),
    (views.ReturningExecutor, executors.ReturningExecutor),
    (views.ExecutorsPage, executors.ExecutorsResponse),
    (views.NamespacesPage, namespaces.NamespacesResponse),
    (views.BlockedShard, executors.BlockedShard),
    (views.DrainView, executors.DrainView),
    (views.DrainsPage, executors.DrainsResponse),
    (views.ZoneView, executors.ZoneView),
    (views.HostView, executors.HostView),
    (views.NotThere, shards.RejectedExecutor),
    (views.ShardView, shards.ShardView),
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


@pytest.mark.parametrize(
    ("sent", "read", "unsent"), REQUESTS, ids=[item[1].__name__ for item in REQUESTS]
)
def test_nodes_can_decode_every_client_request(
    sent: Record, read: Record, unsent: set[str]
) -> None:
    sent_fields, read_fields = wire_fields(sent), wire_fields(read)
    assert sent_fields.keys() == read_fields.keys() - unsent
    for name, (sent_types, is_always_sent) in sent_fields.items():
        accepted_types, is_needed = read_fields[name]
        assert sent_types <= accepted_types, name
        assert is_always_sent or not is_needed, name
    for name in unsent:
        _, is_needed = read_fields[name]
        assert not is_needed, name


@pytest.mark.parametrize(("read", "sent"), RESPONSES, ids=[item[1].__name__ for item in RESPONSES])
def test_clients_can_decode_every_node_response(read: Record, sent: Record) -> None:
    read_fields, sent_fields = wire_fields(read), wire_fields(sent)
    omits_defaults = sent.__struct_config__.omit_defaults
    assert read_fields.keys() <= sent_fields.keys(), "the client reads a field that no node sends"
    for name, (accepted_types, is_needed) in read_fields.items():
        sent_types, is_required = sent_fields[name]
        assert sent_types <= accepted_types, name
        is_always_sent = is_required or not omits_defaults
        assert is_always_sent or not is_needed, name


def test_every_client_record_is_covered_by_these_tests() -> None:
    paired = {item[0] for item in REQUESTS} | {item[0] for item in RESPONSES}
    known = {
        cls
        for module in (protocol, views)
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
    assert {name: types for name, (types, _) in wire_fields(read).items()} == sent_fields
