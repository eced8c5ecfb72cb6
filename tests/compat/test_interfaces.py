"""Every name and signature that a release published still exists.

The fixtures hold descriptions of each release's interfaces, made with `describe.py`. Each test
describes the current code in the same way. `interface_breaks` lists removals, renames and new
required arguments, and allows additions.

`recorded` holds one release's descriptions by kind of interface. `KITS[version][path]` describes
the public names in one module of that release's Python package.
"""

import importlib
import pkgutil
import tomllib

import pytest

from coordinator.api.auth.tokens import TokenEntry
from coordinator.config.settings import Settings
from coordinator.metrics.definitions import COUNTERS, GAUGES, HISTOGRAMS, OTHERS, PREFIX
from shard_coordinator.cli.commands.root import shardctl
from tests.compat import describe
from tests.compat.compare import interface_breaks
from tests.compat.release import VERSIONS, cases, read_all, read_fixture
from tests.rig.releases import ROOT

KITS = read_all("kit.json")


@pytest.fixture(scope="module", params=VERSIONS)
def recorded(request):
    return read_fixture("interfaces.json", request.param)


@pytest.fixture(scope="module")
def modules():
    return describe.import_modules("coordinator", "shard_coordinator")


@pytest.mark.parametrize(("version", "path"), cases(KITS))
def test_kit_names_and_signatures_are_kept(version, path):
    module = importlib.import_module(path)
    current = {
        name: describe.python_interface(getattr(module, name))
        for name in KITS[version][path]
        if hasattr(module, name)
    }
    assert interface_breaks(KITS[version][path], current) == []


def test_shardctl_commands_and_options_are_kept(recorded):
    assert interface_breaks(recorded["shardctl"], describe.click_interface(shardctl)) == []


def test_server_options_are_kept(recorded):
    options = recorded["server_options"]
    assert interface_breaks(options, describe.server_options(options)) == []


def test_settings_keys_are_kept(recorded):
    assert interface_breaks(recorded["settings"], describe.settings_keys(Settings)) == []


def test_token_file_keys_are_kept(recorded):
    assert interface_breaks(recorded["tokens"], describe.settings_keys(TokenEntry)) == []


def test_metric_names_types_and_labels_are_kept(recorded):
    current = describe.metric_labels(
        PREFIX, counter=COUNTERS, gauge=GAUGES, histogram=HISTOGRAMS, info=OTHERS
    )
    assert interface_breaks(recorded["metrics"], current) == []


def test_logger_names_are_kept(recorded, modules):
    assert interface_breaks(recorded["loggers"], describe.logger_names(modules)) == []


def test_log_events_and_their_keys_are_still_in_the_source(recorded, modules):
    current = {fact for node in describe.syntax_nodes(modules) for fact in describe.log_facts(node)}
    assert set(recorded["log_events"]) - current == set()


def test_entry_points_and_their_released_targets_resolve(recorded):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    current = {"scripts": project["scripts"], **project["entry-points"]}
    for group, entries in recorded["entry_points"].items():
        for name, released in entries.items():
            for target in map(pkgutil.resolve_name, (released, current[group][name])):
                # The only other entry point is the pytest plugin, which provides `shard_cluster`.
                assert callable(target if group == "scripts" else target.shard_cluster)
