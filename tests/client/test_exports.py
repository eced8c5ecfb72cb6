"""The package's exports and import dependencies."""

import subprocess
import sys

import shard_coordinator
from shard_coordinator import errors


def test_every_exported_name_exists_and_is_documented():
    assert sorted(shard_coordinator.__all__) == shard_coordinator.__all__
    for name in shard_coordinator.__all__:
        assert getattr(shard_coordinator, name).__doc__, name


def test_every_error_is_exported_and_in_the_class_tree_of_the_errors_docstring():
    error_names = {
        name
        for name, value in vars(errors).items()
        if isinstance(value, type) and issubclass(value, errors.ShardCoordinatorError)
    }
    assert error_names <= set(shard_coordinator.__all__)
    assert error_names <= set(errors.__doc__.replace("─", " ").split())


def packages_loaded_by(statement):
    code = f"import sys; {statement}; print(*sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True
    )
    return {module.partition(".")[0] for module in result.stdout.split()}


def test_importing_the_kit_loads_neither_server_nor_command_line():
    loaded_by_dependencies = packages_loaded_by("import aiohttp, cronsim, msgspec, zoneinfo")
    added_by_kit = packages_loaded_by("import shard_coordinator") - loaded_by_dependencies
    assert not added_by_kit & {"click", "coordinator", "msgpack", "pysyncobj", "rich", "uvloop"}
    assert added_by_kit - set(sys.stdlib_module_names) <= {"shard_coordinator"}
