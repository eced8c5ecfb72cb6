"""Tests the supply-chain checks: the lock file, the bill of materials and reproducible builds.

configs/requirements.lock pins each dependency to a version and file hashes. A pin's `via` names the
packages that require it, and `lock_problems` lists where the pins disagree with pyproject.toml.
The bill of materials is a CycloneDX document generated from the pins.
"""

import filecmp
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import grimp
import pytest
from packaging.requirements import Requirement

from coordinator import __version__
from tests.supply.bill import bill_of_materials
from tests.supply.lock import (
    LOCK,
    PROJECT,
    ROOT,
    Pin,
    lock_problems,
    parse_lock,
    project_requirements,
)

A_HASH = "a" * 64


def make_pin(name: str = "aiohttp", version: str = "3.14.5", **changed: object) -> Pin:
    fields = {"marker": "", "hashes": (A_HASH,), "via": (PROJECT,)} | changed
    return Pin(name, version, **fields)  # type: ignore[arg-type]


def test_lock_matches_the_project_requirements():
    pins = parse_lock(LOCK.read_text())
    assert lock_problems(pins, project_requirements()) == []
    assert {"aiohttp", "pysyncobj", "uvloop", "click", "multidict"} <= {pin.name for pin in pins}


@pytest.mark.parametrize(
    ("pins", "expected"),
    [
        ([], "aiohttp is not pinned"),
        ([make_pin(version="3.13.0")], "aiohttp is 3.13.0, but aiohttp"),
        ([make_pin(hashes=())], "aiohttp has no hash"),
        ([make_pin(), make_pin("left-pad", via=())], "no package requires left-pad"),
        ([make_pin(), make_pin("left-pad", via=("right-pad",))], "right-pad, which is not pinned"),
        ([make_pin(), make_pin("left-pad")], "left-pad is no longer in pyproject.toml"),
        ([make_pin(), make_pin()], "a package is pinned twice"),
    ],
)
def test_invalid_lock_is_reported_with_a_reason(pins: list[Pin], expected: str):
    (problem,) = lock_problems(pins, [Requirement("aiohttp>=3.14,<4")])
    assert expected in problem


def test_every_dependency_is_imported():
    graph = grimp.build_graph(
        "coordinator", "shard_coordinator", include_external_packages=True, cache_dir=None
    )
    required = {requirement.name.replace("-", "_") for requirement in project_requirements()}
    assert required - graph.modules == {"tzdata"}  # which `zoneinfo` imports


def test_lock_file_is_parsed():
    text = f"""
uvloop==0.23.0 ; sys_platform != 'win32' \\
    --hash=sha256:{A_HASH} \\
    --hash=sha256:{A_HASH}
    # via shard-coordinator (pyproject.toml)
Multi_Dict==1.0 \\
    --hash=sha256:{A_HASH}
    # via
    #   uvloop
    #   shard-coordinator (pyproject.toml)
"""
    assert parse_lock(text) == [
        make_pin("uvloop", "0.23.0", marker="sys_platform != 'win32'", hashes=(A_HASH, A_HASH)),
        make_pin("multi-dict", "1.0", via=("uvloop", PROJECT)),
    ]


@pytest.mark.parametrize("line", ["aiohttp>=3", "-e .", "--index-url http://evil", "git+https://x"])
def test_lines_other_than_pins_are_rejected(line: str):
    with pytest.raises(ValueError, match="neither a pin nor a hash"):
        parse_lock(line)


def test_bill_lists_every_locked_package_with_hashes_and_dependents():
    pins = parse_lock(LOCK.read_text())
    bill = json.loads(bill_of_materials(pins, __version__))
    assert (bill["bomFormat"], bill["specVersion"]) == ("CycloneDX", "1.6")
    listed = {component["purl"]: component for component in bill["components"]}
    assert len(listed) == len(pins)
    for pin in pins:
        component = listed[f"pkg:pypi/{pin.name}@{pin.version}"]
        (files,) = component["externalReferences"]
        assert [entry["content"] for entry in files["hashes"]] == list(pin.hashes)
    dependencies = {other for entry in bill["dependencies"] for other in entry["dependsOn"]}
    assert dependencies == set(listed)
    # The output has no timestamp or random part, but does depend on the version.
    assert bill_of_materials(pins, __version__) == bill_of_materials(pins, __version__)
    assert bill_of_materials(pins, "9.9") != bill_of_materials(pins, __version__)


def build_wheel(folder: Path, *, umask: int, file_time: int) -> Path:
    """Build a wheel from a copy of the source whose files all have this modification time."""
    source, output = folder / "source", folder / "wheel"
    for name in ("coordinator", "client"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source / name)
    for path in source.rglob("*"):
        os.utime(path, (file_time, file_time))
    subprocess.run(
        [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", output, source],
        check=True,
        umask=umask,
        env={**os.environ, "SOURCE_DATE_EPOCH": "1767225600"},
    )
    (wheel,) = output.iterdir()
    return wheel


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_wheel_build_is_reproducible(tmp_path: Path):
    """The directory, file times and umask do not affect the wheel's bytes."""
    first = build_wheel(tmp_path / "first", umask=0o022, file_time=1_000_000_000)
    second = build_wheel(tmp_path / "second", umask=0o077, file_time=1_000_000_001)
    assert first.name == second.name
    assert filecmp.cmp(first, second, shallow=False)
