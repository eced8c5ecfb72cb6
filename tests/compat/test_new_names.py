"""No name becomes public by accident, because a public name must be kept once it is released.

docs/reference/python.md lists the public modules. Their names without an underscore must be in
a release's `kit.json`, in `public-names.txt`, or in the list of internal names.

Names are written without `shard_coordinator.`: `testing`, `testing.freeze`, `Shard.key`,
`Executor(name)`, `Router.lookup(key)`. The keys of `**options` go by the name of their `TypedDict`.
"""

import ast
import importlib
import inspect
import re
import typing

import pytest

from tests.compat import describe
from tests.compat.release import read_fixture_of_each_release
from tests.rig.releases import ROOT

PUBLIC_LIST = "tests/compat/public-names.txt"
INTERNAL_LIST = "docs/site/internal-names.txt"
MODULES = re.findall(
    r"^\| \[`([\w.]+)`\]", (ROOT / "docs/reference/python.md").read_text(), re.MULTILINE
)


def read_list(path):
    lines = (ROOT / path).read_text().splitlines()
    return {line for line in lines if line and not line.startswith("#")}


def short(path):
    return path.removeprefix("shard_coordinator.")


def names_in(name, described):
    """Yield a name with the arguments, members and enum values in its description."""
    yield name
    members = described.get("members", {})
    # An argument that becomes an attribute, such as the field of a record, is listed once.
    for argument in described.get("parameters", {}).keys() - {"self", "*", "**", *members}:
        yield f"{name}({argument})"
    for value in described.get("values", ()):
        yield f"{name}.{value}"
    for member, member_described in members.items():
        yield from names_in(f"{name}.{member}", member_described)


def exports(module):
    """Return the values that a module lists in `__all__` or defines."""
    names = list(getattr(module, "__all__", ()))
    for node in ast.parse(inspect.getsource(module)).body:
        match node:
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef():
                names.append(node.name)
            case ast.AnnAssign(target=ast.Name(name)) | ast.Assign([ast.Name(name)]):
                names.append(name)
    return {name: getattr(module, name) for name in names if not name.startswith("_")}


def assigned_attributes(cls):
    """Yield the public attributes that any method assigns. `describe` reads only `__init__`."""
    methods = [member for _, member in inspect.getmembers(cls, inspect.isfunction)]
    for method in map(inspect.unwrap, methods):
        if "shard_coordinator" in method.__code__.co_filename:
            yield from re.findall(r"\bself\.([a-z]\w*)(?:: .+)? = ", inspect.getsource(method))


def option_names(value):
    """Yield the keys of each `**options: Unpack[...]` of a function, or of a class's methods."""
    members = inspect.getmembers(value) if inspect.isclass(value) else [("", value)]
    for _, function in members:
        annotations = function.__annotations__ if inspect.isfunction(function) else {}
        for annotation in annotations.values():
            if typing.get_origin(annotation) is typing.Unpack:
                (options,) = typing.get_args(annotation)
                yield from (f"{options.__name__}({key})" for key in options.__annotations__)


@pytest.fixture(scope="module")
def current():
    """Today's names. A class that several modules export has its members under the first."""
    names, classes = set(), set()
    for path in MODULES:
        names.add(short(path))
        for export, value in exports(importlib.import_module(path)).items():
            name = short(f"{path}.{export}")
            names.add(name)
            if inspect.isclass(value):
                if value in classes:
                    continue
                classes.add(value)
                names.update(f"{name}.{attribute}" for attribute in assigned_attributes(value))
            names.update(names_in(name, describe.python_interface(value)), option_names(value))
    return names


@pytest.fixture(scope="module")
def released():
    names = set()
    for kit in read_fixture_of_each_release("kit.json").values():
        for path, described_exports in kit.items():
            names.add(short(path))
            for export, described in described_exports.items():
                names.update(names_in(short(f"{path}.{export}"), described))
    return names


def test_every_public_name_is_released_or_listed(current, released):
    internal = read_list(INTERNAL_LIST)
    members_of_internal = tuple(name + mark for name in internal for mark in ".(")
    unknown = current - released - read_list(PUBLIC_LIST) - internal
    unlisted = sorted(name for name in unknown if not name.startswith(members_of_internal))
    assert not unlisted, (
        f"Start these names with an underscore, or add them to {PUBLIC_LIST} if users need them,"
        f" or else to {INTERNAL_LIST}:\n" + "\n".join(unlisted)
    )


@pytest.mark.parametrize("path", [PUBLIC_LIST, INTERNAL_LIST])
def test_every_listed_name_exists(current, path):
    assert read_list(path) - current == set()


def test_the_public_list_repeats_no_released_or_internal_name(released):
    assert read_list(PUBLIC_LIST) & (released | read_list(INTERNAL_LIST)) == set()
