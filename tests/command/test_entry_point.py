"""The `shard-coordinator` command when the package was installed without its `server` extra.

The command must then print how to install the extra instead of a traceback. `command._NEEDED` lists
the modules that the extra provides.
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from coordinator import command
from shard_coordinator._support.extras import install_advice

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


def run_command_without(package: str, argument="--version") -> subprocess.CompletedProcess[str]:
    program = (
        f"import sys; sys.modules[{package!r}] = None\n"  # as if it could not be found
        "from coordinator.command import main; main()"
    )
    argv = [sys.executable, "-c", program, argument]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


@pytest.mark.heavy
@pytest.mark.parametrize("package", sorted(command._NEEDED))
def test_a_missing_extra_gives_one_line_of_install_advice(package: str) -> None:
    result = run_command_without(package)
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr == (
        f"shard-coordinator: cannot start: {package} is not installed. "
        f"It {install_advice('server')}\n"
    )
    # The `pip install` command in the advice names the missing package.
    assert package in result.stderr.partition("pip install")[2].replace("-", "_")


@pytest.mark.parametrize(
    ("pip", "expected"),
    [
        (object(), "Run: '/my tools/python' -m pip install 'click"),
        (None, "Run: uv pip install --python '/my tools/python' 'click"),
    ],
)
def test_the_advice_installs_into_the_environment_of_the_program(monkeypatch, pip, expected):
    monkeypatch.setattr(sys, "executable", "/my tools/python")
    monkeypatch.setattr("importlib.util.find_spec", {"pip": pip}.get)
    assert expected in install_advice("cli")


def test_the_optional_modules_match_the_extra() -> None:
    extra = PROJECT["optional-dependencies"]["server"]
    names = {re.split("[<>=]", requirement)[0].replace("-", "_") for requirement in extra}
    # aiohttp is installed without the extra too, which only narrows its version range.
    assert names - {"aiohttp"} == command._NEEDED
    assert PROJECT["scripts"]["shard-coordinator"] == "coordinator.command:main"


def test_a_missing_module_outside_the_extra_gives_the_usual_traceback() -> None:
    assert "ModuleNotFoundError" in run_command_without("msgspec", "init").stderr
