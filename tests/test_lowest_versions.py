"""The demo, the tutorials and the provisioning commands work with the lowest allowed versions.

Their own tests run again, with those versions on the PYTHONPATH of every process.
"""

import json
import os
import subprocess
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.docs.pages import ROOT
from tests.packages import install

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def environ(tmp_path_factory):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    lines = project["dependencies"] + [line for extra in extras.values() for line in extra]
    folder = install(tmp_path_factory.mktemp("lowest"), "--resolution=lowest-direct", *lines)
    installed = {canonicalize_name(one.name): one.version for one in distributions(path=[folder])}
    lowest = {}
    for requirement in map(Requirement, lines):
        (bound,) = (one.version for one in requirement.specifier if one.operator in (">=", "=="))
        lowest[requirement.name] = max(Version(bound), lowest.get(requirement.name, Version("0")))
    # An index may lack the very first release of a series.
    assert {name: Version(installed[name]).release[:2] for name in lowest} == {
        name: (*version.release, 0)[:2] for name, version in lowest.items()
    }
    return os.environ | {"PYTHONPATH": folder}


@pytest.mark.parametrize(
    "tests",
    [
        "tests/command/test_init.py tests/command/test_cert.py tests/command/test_token.py",
        "tests/docs/test_tutorial.py::test_the_tutorial_prints_what_it_shows",
        "tests/docs/test_http_tutorial.py",
        "tests/test_readme.py -k task_and_command_examples",  # the end of the tutorial
        "tests/asgi/test_forwarding.py",
    ],
)
def test_the_tests_pass_with_the_lowest_versions(environ, tests):
    # Old releases use what newer Pythons deprecate.
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-qx",
        "-Wignore::DeprecationWarning",
        *tests.split(),
    ]
    result = subprocess.run(
        command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr


def test_the_lowest_versions_admit_the_libraries_of_the_recipes():
    extras = ["--all-extras", "--group=recipes"]
    command = [sys.executable, "-m", "uv", "pip", "compile", "--python", sys.executable, *extras]
    result = subprocess.run(
        [*command, "pyproject.toml"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr


def test_the_demo_finds_no_fault_with_the_lowest_versions(environ, tmp_path):
    program = Path(sys.executable).with_name("shard-coordinator")
    command = [program, "demo", "--seconds=40", "--json"]
    result = subprocess.run(
        command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert json.loads(result.stdout)["faults"] == []
