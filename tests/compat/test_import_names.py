"""Imports of `client`, the kit's name in release 0.1.0, give the objects of `shard_coordinator`.

`ALIASES` maps each old module, or renamed "module:Name", to its current location. The fixture
`kit.json` lists the names in each module of 0.1.0.
"""

import importlib
import pickle
import pkgutil
import subprocess
import sys

import pytest

import client
import shard_coordinator
from client._aliases import ALIASES
from tests.compat.release import read_fixture
from tests.rig.releases import ROOT


def run_python(*arguments):
    return subprocess.check_output([sys.executable, *arguments], cwd=ROOT, text=True, timeout=50)


def current_object(old_path, name):
    if old_path == "client":
        return getattr(shard_coordinator, name)
    module = old_path.removeprefix("client.")
    # A renamed object has an alias of its own. Any other has moved with its module.
    location = ALIASES.get(f"{module}:{name}", f"{ALIASES[module]}:{name}")
    return pkgutil.resolve_name(f"shard_coordinator.{location}")


def test_released_names_are_the_current_objects():
    for path, names in read_fixture("kit.json").items():
        for name in names:
            current = current_object(path, name)
            assert getattr(importlib.import_module(path), name) is current, (path, name)


def test_aliases_do_not_change_the_current_modules():
    # `ShardKeeper` was renamed to `ShardRunner`. Only the old module has the old name.
    assert client.keeper.ShardKeeper is shard_coordinator.executor.shards.runner.ShardRunner
    assert not hasattr(shard_coordinator.executor.shards.runner, "ShardKeeper")
    # A module without renames is shared, and keeps its current name.
    assert client.errors is shard_coordinator.errors
    assert shard_coordinator.errors.__spec__.name == "shard_coordinator.errors"


def test_unknown_names_raise_the_usual_errors():
    assert not hasattr(client, "missing")
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("client.testing.missing")


def test_pickles_that_name_released_modules_load():
    # A pickle of the class `client.table.Owner`.
    assert pickle.loads(b"cclient.table\nOwner\n.") is shard_coordinator.Owner  # noqa: S301


@pytest.mark.parametrize("module", ["client.cli.main", "client.examples.rate_limiter"])
def test_released_modules_run_as_programs(module):
    assert "--endpoints" in run_python("-W", "error", "-m", module, "--help")


def test_star_imports_work_with_only_the_checkout_root_on_the_path():
    """An installation also puts the folder `client/` on the path, so the script removes it.

    `Router` comes from the first import, and the module `objects` from the second.
    """
    script = (
        "import sys; sys.path = [path for path in sys.path if not path.endswith('/client')]\n"
        "from client import *; from client.fencing import *; print(objects.__name__, Router)"
    )
    assert "shard_coordinator.router.Router" in run_python("-c", script)


def test_the_pytest_plugin_imports_neither_client_nor_coordinator():
    loaded = run_python("-c", "import sys, shard_coordinator.testing.plugin; print(*sys.modules)")
    assert not {"client", "coordinator"} & set(loaded.split())
