"""Checks the product's structure: its import rules and source conventions."""

import ast
import importlib
import json
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("coordinator", "client")

MODULES = sorted(path for name in PACKAGES for path in (ROOT / name).rglob("*.py"))


def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), str(path))


def location(path: Path, node: ast.AST | None = None) -> str:
    line = f":{node.lineno}" if isinstance(node, ast.stmt | ast.expr) else ""
    return f"{path.relative_to(ROOT)}{line}"


# Imports.


def modules_loaded_by(statement: str) -> set[str]:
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


def modules_in(package: str, source_root: Path = ROOT) -> list[str]:
    files = sorted(source_root.joinpath(*package.split(".")).rglob("*.py"))
    names = [".".join(file.relative_to(source_root).with_suffix("").parts) for file in files]
    return [name.removesuffix(".__init__") for name in names]


# The child does not list the modules itself, because importing `pkgutil` can load `threading`.
IMPORT_WHOLE_CORE = f"import {', '.join(modules_in('coordinator.core'))}"


def test_the_whole_core_loads_nothing_but_itself_msgspec_and_the_standard_library() -> None:
    loaded = modules_loaded_by(IMPORT_WHOLE_CORE) - modules_loaded_by("import msgspec")
    not_standard = {name for name in loaded if name.split(".")[0] not in sys.stdlib_module_names}
    outside_the_core = {
        name for name in not_standard if name.split(".")[:2] != ["coordinator", "core"]
    }
    assert outside_the_core == {"coordinator"}  # the core's parent package
    assert not loaded & {"asyncio", "socket", "random", "logging", "threading"}


@pytest.mark.parametrize("package", ["coordinator", "shard_coordinator"])
def test_there_is_no_import_cycle(package: str) -> None:
    """Imports inside functions and under TYPE_CHECKING count too."""
    graph = grimp.build_graph(package, cache_dir=None)
    assert graph.count_imports() > 0
    imports = {name: graph.find_modules_directly_imported_by(name) for name in graph.modules}
    TopologicalSorter(imports).prepare()  # raises CycleError, which lists the cycle


@pytest.mark.heavy
def test_import_contracts_hold() -> None:
    """The contracts in .importlinter say which layer may import which."""
    command = [Path(sys.executable).with_name("lint-imports"), "--no-cache"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert result.returncode == 0, result.stdout


def test_a_router_loads_no_support_for_web_frameworks() -> None:
    loaded = modules_loaded_by("from shard_coordinator import Router")
    assert "shard_coordinator.routing.router" in loaded
    assert {name for name in loaded if "frameworks" in name} == set()


def test_only_the_tests_of_the_benchmarks_import_them() -> None:
    graph = grimp.build_graph("tests", "bench", cache_dir=None)
    importers = {
        entry["importer"] for entry in graph.find_matching_direct_imports("tests.** -> bench.**")
    }
    assert importers
    assert {name for name in importers if not name.startswith("tests.bench.")} == set()


def test_no_module_imports_a_test_file() -> None:
    """Shared helpers have modules of their own."""
    graph = grimp.build_graph("tests", "bench", cache_dir=None)
    test_files = [name for name in graph.modules if name.rpartition(".")[2].startswith("test_")]
    importers = {name: graph.find_modules_that_directly_import(name) for name in test_files}
    assert test_files
    assert {name: found for name, found in importers.items() if found} == {}


KIT_DEPENDENCIES = "import aiohttp, cronsim, msgspec, orjson, zoneinfo"
NEED_MORE = ("asgi", "cli", "examples", "testing")
"""The kit's packages that a base install need not be able to import."""


def third_party_loaded_by(statement: str) -> set[str]:
    packages = {name.partition(".")[0] for name in modules_loaded_by(statement)}
    return packages - sys.stdlib_module_names


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("part", "its_dependencies"),
    [
        ("base", ""),
        ("asgi", "import cryptography.x509"),
        ("cli", "import click, rich.console, rich.live, rich.table"),
        ("testing", "import pytest"),
    ],
)
def test_a_part_of_the_kit_loads_only_its_declared_dependencies(part, its_dependencies) -> None:
    """Each module is imported by name, because `import shard_coordinator` loads almost none."""
    by_part = {}
    for name in modules_in("shard_coordinator", ROOT / "client"):
        package = name.removeprefix("shard_coordinator.").partition(".")[0]
        package = "asgi" if name == "shard_coordinator.link.identity" else package
        by_part.setdefault(package if package in NEED_MORE else "base", []).append(name)
    by_part["testing"].remove("shard_coordinator.testing.node")  # loaded when a cluster starts
    for library in "open_telemetry", "sentry":  # loaded once the program has set it up
        by_part["base"].remove(f"shard_coordinator.routing.tracing.{library}")
    allowed = third_party_loaded_by(f"{KIT_DEPENDENCIES}\n{its_dependencies}")
    loaded = third_party_loaded_by(f"import {', '.join(by_part[part])}")
    assert loaded - allowed == {"shard_coordinator"}


def test_every_module_can_be_imported_and_is_documented() -> None:
    for path in MODULES:
        if path.name != "__main__.py":
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            module = importlib.import_module(name.removesuffix(".__init__").removeprefix("client."))
            assert module.__doc__, name


# Source conventions.


@pytest.mark.heavy
def test_every_module_has_a_docstring_and_no_assert_statement() -> None:
    """`python -O` removes assert statements, so the product must not rely on them."""
    for path in MODULES:
        tree = parse(path)
        assert ast.get_docstring(tree), location(path)
        asserts = [location(path, node) for node in ast.walk(tree) if isinstance(node, ast.Assert)]
        assert asserts == []


@pytest.mark.heavy
def test_the_core_never_loops_directly_over_a_set() -> None:
    """A set's order differs between processes, so replicas would diverge. Sort it first."""
    offending = [
        location(path, node.iter)
        for path in sorted((ROOT / "coordinator/core").rglob("*.py"))
        for node in ast.walk(parse(path))
        if isinstance(node, ast.For | ast.comprehension) and _is_set(node.iter)
    ]
    assert offending == []


def _is_set(node: ast.expr) -> bool:
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        return node.func.id in ("set", "frozenset")
    return isinstance(node, ast.Set | ast.SetComp)
