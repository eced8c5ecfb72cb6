"""The kit's pytest plugin, which gives users the `shard_cluster` fixture and runs async tests.

Sample user tests run in a separate pytest process, with and without pytest-asyncio. `user_tests.py`
has six tests, and `user_tests_with_fixtures.py` has three.
"""

import importlib
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
PLAIN = HERE / "user_tests.py"
WITH_FIXTURES = HERE / "user_tests_with_fixtures.py"
BESIDE_ASYNCIO = [
    "-p",
    "pytest_asyncio.plugin",
    "-o",
    "asyncio_default_fixture_loop_scope=function",
]


def run_user_tests(folder, files, *options):
    """Run pytest, require success and return its output."""
    plugins = ("-p", "shard_coordinator.testing.plugin", *options, "-p", "no:cacheprovider")
    # Keep this repository's pytest configuration out of the run.
    isolation = ("--rootdir", str(folder), "-c", os.devnull, "--import-mode=importlib")
    # By default, pytest ends by deleting the folders of earlier runs, which can take minutes.
    isolation += (f"--basetemp={folder / 'temporary'}",)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-W", "error", *plugins, *isolation, *files],
        capture_output=True,
        text=True,
        cwd=folder,
        timeout=50,
        check=False,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)},
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.heavy
def test_user_tests_pass_without_any_other_plugin(tmp_path):
    assert "6 passed" in run_user_tests(tmp_path, [PLAIN])


@pytest.mark.slow
def test_the_same_tests_run_beside_pytest_asyncio_in_strict_mode(tmp_path):
    options = (*BESIDE_ASYNCIO, "-o", "asyncio_mode=strict")
    assert "6 passed" in run_user_tests(tmp_path, [PLAIN], *options)


@pytest.mark.heavy
def test_the_same_tests_run_beside_pytest_asyncio_and_services_can_be_async_fixtures(tmp_path):
    options = (*BESIDE_ASYNCIO, "-o", "asyncio_mode=auto")
    assert "9 passed" in run_user_tests(tmp_path, [PLAIN, WITH_FIXTURES], *options)


def test_pytest_finds_the_plugin_by_its_entry_point():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (module,) = project["entry-points"]["pytest11"].values()
    assert importlib.import_module(module).shard_cluster
