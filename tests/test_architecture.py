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


# The child does not list the modules itself, because importing `pkgutil` can load `threading`.
IMPORT_WHOLE_CORE = "\n".join(
    "import " + ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for file in sorted((ROOT / "coordinator" / "core").rglob("*.py"))
)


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


def test_import_contracts_hold() -> None:
    """The contracts in .importlinter say which layer may import which."""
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


CLIENT_DEPENDENCIES = {
    "aiohttp",
    "cronsim",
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
    packages = {name.split(".")[0] for name in modules_loaded_by("import shard_coordinator")}
    third_party = {
        name
        for name in packages - sys.stdlib_module_names
        if not name.startswith(("_cython_", "_sysconfigdata_"))
    }
    assert third_party - {"shard_coordinator"} <= CLIENT_DEPENDENCIES


def test_every_module_can_be_imported_and_is_documented() -> None:
    for path in MODULES:
        if path.name != "__main__.py":
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            module = importlib.import_module(name.removesuffix(".__init__"))
            assert module.__doc__, name


# Source conventions.


def test_every_module_has_a_docstring_and_no_assert_statement() -> None:
    """`python -O` removes assert statements, so the product must not rely on them."""
    for path in MODULES:
        tree = parse(path)
        assert ast.get_docstring(tree), location(path)
        asserts = [location(path, node) for node in ast.walk(tree) if isinstance(node, ast.Assert)]
        assert asserts == []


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
