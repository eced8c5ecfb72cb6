"""Both commands and the package import only what their caller needs."""

import subprocess
import sys
from pathlib import Path

import pytest

import shard_coordinator
from coordinator import __main__ as program
from coordinator.config.settings import LogLevel
from shard_coordinator.cli.commands.catalog import COMMANDS
from shard_coordinator.cli.commands.root import shardctl
from tests.ports import free_ports

NODE = "from coordinator.command import main; main()"
SHARDCTL = "from shard_coordinator.cli.main import main; main()"
SLOW = {"aiohttp", "asyncio", "pysyncobj", "rich.console"}


def imported_by(code, *arguments, status=0):
    report = "import atexit, sys; atexit.register(lambda: print(*sys.modules))"
    argv = [sys.executable, "-c", f"{report}\n{code}", *arguments]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (status, "")
    return set(result.stdout.splitlines()[-1].split())


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("code", "arguments", "unneeded"),
    [
        (NODE, "--version", {*SLOW, "msgspec"}),
        (NODE, "--help", {*SLOW, "msgspec"}),
        (NODE, "init --help", {"aiohttp", "pysyncobj"}),
        (NODE, "token --help", {"aiohttp", "pysyncobj"}),
        (NODE, "dev --help", {"shard_coordinator.executor"}),
        (SHARDCTL, "--version", SLOW),
        (SHARDCTL, "--help", SLOW),
        (SHARDCTL, "status --help", {"shard_coordinator.executor"}),
    ],
)
def test_a_command_imports_only_what_it_needs(code, arguments, unneeded):
    assert not imported_by(code, *arguments.split()) & unneeded


def test_the_health_check_does_not_import_the_server(monkeypatch):
    monkeypatch.setenv("SHARD_COORDINATOR__API__BIND", f"127.0.0.1:{free_ports(1)[0]}")
    settings = Path(__file__).parents[2] / "configs/single-node.toml"
    modules = imported_by(NODE, "--config", settings, "--ping", status=1)
    assert not modules & {*SLOW, "coordinator.api", "importlib.metadata"}


def test_the_log_levels_are_those_of_the_settings():
    assert list(LogLevel) == program._LOG_LEVELS


@pytest.mark.parametrize("name", COMMANDS)
def test_the_catalog_has_the_summary_of_the_command(name):
    command = shardctl.commands[name]
    assert (command.name, command.get_short_help_str(200)) == (name, COMMANDS[name].summary)


@pytest.mark.heavy
def test_a_bare_import_gives_access_to_submodules_and_public_names():
    code = """import shard_coordinator as kit
assert set(kit.__all__) <= set(dir(kit))
assert kit.errors.NotFound is kit.NotFound and kit.views.DryRunAnswer
from shard_coordinator import *
"""
    assert "shard_coordinator.executor.executor" in imported_by(code)


@pytest.mark.parametrize("name", ["Exector", "nothing", "no.such", "", "__wrapped__"])
def test_an_unknown_name_is_a_missing_attribute(name):
    assert not hasattr(shard_coordinator, name)
