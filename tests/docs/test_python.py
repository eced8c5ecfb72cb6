"""The page of public Python names agrees with what the modules export."""

import importlib
import inspect
import re

import pytest

from shard_coordinator import Executor
from tests.docs.pages import ROOT

ROWS = re.findall(
    r"^\| \[`([\w.]+)`\]\(\.\./\.\./(\S+)\) \| (.+?) \|",
    (ROOT / "docs/reference/python.md").read_text(),
    re.MULTILINE,
)


def exported_names(module):
    if hasattr(module, "__all__"):
        return set(module.__all__)
    members = inspect.getmembers(module, lambda m: inspect.isclass(m) or inspect.isfunction(m))
    own = {n for n, m in members if m.__module__ == module.__name__ and not n.startswith("_")}
    return own - {"class_of"}  # internal, in `errors`


@pytest.mark.parametrize(("name", "cell"), [(n, cell) for n, _, cell in ROWS if "`" in cell])
def test_a_row_lists_what_its_module_exports(name, cell):
    listed = set(re.findall(r"`(\w+)`", cell))
    if "the exceptions" in cell:
        listed |= exported_names(importlib.import_module("shard_coordinator.errors"))
    assert listed == exported_names(importlib.import_module(name))


def test_each_argument_of_an_executor_is_in_one_group():
    described = re.findall(r"^    \**(\w+): ", inspect.getdoc(Executor), re.MULTILINE)
    assert sorted(described) == sorted(inspect.signature(Executor).parameters)


def test_the_site_has_a_reference_for_each_public_module():
    navigation = (ROOT / "docs/site/mkdocs.yml").read_text()
    assert [path for _, path, _ in ROWS] == re.findall(
        r": (client/\S+\.py)$", navigation, re.MULTILINE
    )
    assert ROWS
