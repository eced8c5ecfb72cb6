"""The entry point of `shard-coordinator` where only the client's parts are installed."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from coordinator import command
from shard_coordinator._support.extras import install_advice

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]


def started_without(package: str) -> subprocess.CompletedProcess[str]:
    program = (
        f"import sys; sys.modules[{package!r}] = None\n"  # as if it could not be found
        "from coordinator.command import main; main()"
    )
    argv = [sys.executable, "-c", program, "--version"]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("package", sorted(command._NEEDED))
def test_a_missing_extra_gives_one_line_of_install_advice(package: str) -> None:
    result = started_without(package)
    assert (result.returncode, result.stdout) == (2, "")
    assert result.stderr == (
        f"shard-coordinator: cannot start: {package} is not installed. "
        f"It {install_advice('server')}\n"
    )
    assert package in result.stderr.partition("pip install")[2].replace("-", "_")


def test_the_optional_modules_match_the_extra() -> None:
    extra = PROJECT["optional-dependencies"]["server"]
    names = {requirement.split(">")[0].split("=")[0].replace("-", "_") for requirement in extra}
    assert names - {"aiohttp"} == command._NEEDED  # the extra only narrows its version range
    assert PROJECT["scripts"]["shard-coordinator"] == "coordinator.command:main"


def test_any_other_missing_module_is_an_error() -> None:
    assert "ModuleNotFoundError" in started_without("msgspec").stderr
