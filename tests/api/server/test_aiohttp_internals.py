"""aiohttp's private names stay in one class, and a node also runs without them.

The fast path needs those names (`HANDLER_NAMES`). A node turns it off, with a warning, if one is
missing or the aiohttp release is not in `TESTED_RELEASES`. The pytest option `--public-aiohttp`
turns it off for a whole test run.
"""

import ast
import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp.base_protocol import BaseProtocol
from packaging.specifiers import SpecifierSet

import coordinator.api
from coordinator.api.server.aiohttp_internals import HANDLER_NAMES, TESTED_RELEASES, FastConnection
from coordinator.logs.fields import parse_record
from tests.api.client import ready_node_and_client
from tests.api.raw_http import count_fast_path_requests
from tests.supply.lock import project_requirements

UNTESTED_RELEASE = "3.99.0"


def classes_of_the_api_package() -> Iterator[type]:
    for info in pkgutil.walk_packages(coordinator.api.__path__, "coordinator.api."):
        for _, cls in inspect.getmembers(importlib.import_module(info.name), inspect.isclass):
            if cls.__module__ == info.name:
                yield cls


def inherited_private_names(cls: type) -> set[str]:
    """The private names of aiohttp's base classes that a class reads, writes or overrides."""
    aiohttp_names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("aiohttp."):
            aiohttp_names |= private_names(base)
    return aiohttp_names & private_names(cls) if aiohttp_names else set()


def private_names(cls: type) -> set[str]:
    nodes = list(ast.walk(ast.parse(inspect.getsource(cls))))
    names = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    names |= {
        node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


def test_only_fast_connection_uses_private_names_and_handler_names_lists_them():
    # Ruff's SLF001 covers access from outside a subclass.
    used = {}
    for cls in classes_of_the_api_package():
        names = inherited_private_names(cls)
        if names:
            used[cls] = names
    assert used == {FastConnection: set(HANDLER_NAMES)}


def test_the_server_extra_allows_updates_and_the_lock_file_has_a_tested_release():
    specifiers = [str(item.specifier) for item in project_requirements() if item.name == "aiohttp"]
    allowed = SpecifierSet(",".join(specifiers))
    for release in (*TESTED_RELEASES, UNTESTED_RELEASE):
        assert release in allowed
    assert "3.14.3" not in allowed  # the release before the tested ones
    assert "4.0.0" not in allowed
    lock = (Path(__file__).parents[3] / "configs/requirements.lock").read_text()
    assert any(f"aiohttp=={release} " in lock for release in TESTED_RELEASES)


async def new_node_uses_the_fast_path(monkeypatch) -> bool:
    """Check that a new node serves a join and a lookup. Return whether it used the fast path."""
    async with ready_node_and_client() as (node, api):
        fast_path_counts = count_fast_path_requests(node, monkeypatch)
        ns_path = await api.create_namespace()
        await api.join(ns_path, "e1")
        assert (await api.look_up_owner(ns_path, "7"))["executor"] == "e1"
        assert (await api.get(f"{ns_path}/shards/7/owner")).status == 200
        is_used = fast_path_counts["accepted"] > 0
        assert is_used or not fast_path_counts  # when off, it does not even see requests
        assert (await api.get("/v1/cluster")).body["has_fast_path"] is is_used
    return is_used


def unsupported_aiohttp_warnings(caplog) -> list[dict]:
    events = [parse_record(record) for record in caplog.records if record.levelname == "WARNING"]
    return [event.fields for event in events if event.event == "aiohttp_unsupported"]


async def test_a_tested_release_uses_the_fast_path_unless_the_option_turns_it_off(
    monkeypatch, caplog, pytestconfig
):
    is_turned_off = pytestconfig.getoption("--public-aiohttp")
    assert await new_node_uses_the_fast_path(monkeypatch) == (not is_turned_off)
    assert unsupported_aiohttp_warnings(caplog) == []


@pytest.mark.fast_path
async def test_a_missing_name_turns_the_fast_path_off_with_one_warning(monkeypatch, caplog):
    monkeypatch.delattr(BaseProtocol, "_pause_reading_for_buffer")
    assert not await new_node_uses_the_fast_path(monkeypatch)
    (warning,) = unsupported_aiohttp_warnings(caplog)
    assert warning["missing"] == "_pause_reading_for_buffer"
    assert warning["installed"] == aiohttp.__version__
    assert warning["supported"] == ",".join(TESTED_RELEASES)


@pytest.mark.fast_path
async def test_an_untested_release_turns_the_fast_path_off_with_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(aiohttp, "__version__", UNTESTED_RELEASE)
    assert not await new_node_uses_the_fast_path(monkeypatch)
    (warning,) = unsupported_aiohttp_warnings(caplog)
    assert (warning["installed"], warning["missing"]) == (UNTESTED_RELEASE, "none")
