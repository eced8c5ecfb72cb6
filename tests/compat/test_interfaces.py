"""Every name and signature that the last release's manual teaches still exists.

The fixtures hold descriptions of that release's interfaces, made with `describe.py`. Each test
describes the current code in the same way. Breaking changes are removals, renames and new required
arguments.

`recorded` holds one release's descriptions by kind of interface. `KITS[version][path]` describes
the public names in one module of that release's Python package.
"""

import importlib
import pkgutil
import sys
import tomllib

import pytest

from coordinator.__main__ import main as server_main
from coordinator.api.auth.tokens import TokenEntry
from coordinator.config.settings import Settings
from coordinator.metrics.definitions import COUNTERS, GAUGES, HISTOGRAMS, OTHERS, PREFIX
from shard_coordinator.cli.commands.root import shardctl
from tests.compat import describe
from tests.compat.compare import breaking_changes
from tests.compat.release import (
    VERSIONS,
    read_fixture,
    read_fixture_of_each_release,
    versions_and_keys,
)
from tests.rig.releases import ROOT

KITS = read_fixture_of_each_release("kit.json")


@pytest.fixture(scope="module", params=VERSIONS[-1:])
def recorded(request):
    return read_fixture("interfaces.json", request.param)


@pytest.fixture(scope="module")
def modules():
    return describe.import_modules("coordinator", "shard_coordinator")


@pytest.mark.parametrize(("version", "path"), versions_and_keys(KITS))
def test_kit_names_and_signatures_are_kept(version, path):
    module = importlib.import_module(path)
    current = {
        name: describe.python_interface(getattr(module, name))
        for name in KITS[version][path]
        if hasattr(module, name)
    }
    assert breaking_changes(KITS[version][path], current) == []


def test_shardctl_commands_and_options_are_kept(recorded):
    assert breaking_changes(recorded["shardctl"], describe.click_interface(shardctl)) == []


def test_server_options_are_kept(recorded, monkeypatch, capsys):
    def get_help(arguments):
        monkeypatch.setattr(sys, "argv", ["shard-coordinator", *arguments])
        with pytest.raises(SystemExit):
            server_main()
        return capsys.readouterr().out

    options_by_command = recorded["server_options"]
    current = describe.server_options(options_by_command.keys(), get_help)
    assert breaking_changes(options_by_command, current) == []


def test_settings_keys_are_kept(recorded):
    assert breaking_changes(recorded["settings"], describe.settings_keys(Settings)) == []


def test_token_file_keys_are_kept(recorded):
    assert breaking_changes(recorded["tokens"], describe.settings_keys(TokenEntry)) == []


def test_metric_names_types_and_labels_are_kept(recorded):
    current = describe.metric_labels(
        PREFIX, counter=COUNTERS, gauge=GAUGES, histogram=HISTOGRAMS, info=OTHERS
    )
    assert breaking_changes(recorded["metrics"], current) == []


def test_logger_names_are_kept(recorded, modules):
    assert breaking_changes(recorded["loggers"], describe.logger_names(modules)) == []


@pytest.fixture(scope="module")
def current_log_events(modules):
    events = set()
    for node in describe.syntax_nodes(modules):
        events |= describe.log_event_and_keys(node)
    return events


@pytest.mark.heavy
def test_log_events_and_their_keys_are_still_in_the_source(recorded, current_log_events):
    missing = {entry.split()[0] for entry in set(recorded["log_events"]) - current_log_events}
    assert missing == set()


def test_entry_points_and_their_released_targets_resolve(recorded):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    current = {"scripts": project["scripts"], **project["entry-points"]}
    for group, released_targets in recorded["entry_points"].items():
        for name, released_target in released_targets.items():
            for target in (released_target, current[group][name]):
                resolved = pkgutil.resolve_name(target)
                if group == "scripts":
                    assert callable(resolved)
                else:  # the pytest plugin, a module that provides this fixture
                    assert callable(resolved.shard_cluster)
