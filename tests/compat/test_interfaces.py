"""Names and signatures published by the release still exist."""

import importlib
import pkgutil
import tomllib

import pytest

from bench.release import ROOT
from coordinator.api.auth.tokens import TokenEntry
from coordinator.config.settings import Settings
from coordinator.metrics.definitions import COUNTERS, GAUGES, HISTOGRAMS, OTHERS, PREFIX
from shard_coordinator.cli.commands.root import shardctl
from tests.compat import describe
from tests.compat.compare import interface_breaks
from tests.compat.release import read_fixture

RECORDED = read_fixture("interfaces.json")
KIT = read_fixture("kit.json")


@pytest.fixture(scope="module")
def modules():
    return describe.import_modules("coordinator", "shard_coordinator")


@pytest.mark.parametrize("path", KIT)
def test_kit_names_and_signatures(path):
    module = importlib.import_module(path)
    current = {
        name: describe.python_interface(getattr(module, name))
        for name in KIT[path]
        if hasattr(module, name)
    }
    assert interface_breaks(KIT[path], current) == []


def test_shardctl_commands_and_options():
    assert interface_breaks(RECORDED["shardctl"], describe.click_interface(shardctl)) == []


def test_server_options():
    assert interface_breaks(RECORDED["server_options"], describe.server_options()) == []


def test_settings_keys():
    assert interface_breaks(RECORDED["settings"], describe.settings_keys(Settings)) == []


def test_token_file_keys():
    assert interface_breaks(RECORDED["tokens"], describe.settings_keys(TokenEntry)) == []


def test_metric_names_types_and_labels():
    current = describe.metric_labels(
        PREFIX, counter=COUNTERS, gauge=GAUGES, histogram=HISTOGRAMS, info=OTHERS
    )
    assert interface_breaks(RECORDED["metrics"], current) == []


def test_logger_names(modules):
    assert interface_breaks(RECORDED["loggers"], describe.logger_names(modules)) == []


def test_log_events_and_their_keys_are_still_in_the_source(modules):
    current = {fact for node in describe.syntax_nodes(modules) for fact in describe.log_facts(node)}
    assert set(RECORDED["log_events"]) - current == set()


def test_entry_points_and_their_released_targets_resolve():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    current = {"scripts": project["scripts"], **project["entry-points"]}
    for group, entries in RECORDED["entry_points"].items():
        for name, released in entries.items():
            for target in map(pkgutil.resolve_name, (released, current[group][name])):
                assert callable(target if group == "scripts" else target.shard_cluster)
