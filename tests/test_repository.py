"""No tracked file contains a secret, every check is scheduled, and `make` runs this checkout."""

import os
import re
import subprocess
import venv
from pathlib import Path

import pytest

from tests.gate import STAGES

ROOT = Path(__file__).parents[1]
TOKEN = re.compile(rb"shc_[A-Za-z0-9_-]{43}")
PRIVATE_KEY = b"-----BEGIN " + b"PRIVATE KEY"  # split, so that this file does not match


def contains_a_secret(path: Path) -> bool:
    data = path.read_bytes()
    return PRIVATE_KEY in data or TOKEN.search(data) is not None


def test_no_secret_is_in_the_repository():
    command = ["/usr/bin/env", "git", "ls-files", "-z"]
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    if not listing:
        pytest.skip("not a git checkout")
    paths = [ROOT / name for name in listing.split("\0")]
    assert [path for path in paths if path.is_file() and contains_a_secret(path)] == []


def test_the_gate_runs_every_stage():
    assert re.findall(r"make gate-(\w+)", (ROOT / ".ci/run").read_text()) == list(STAGES)


@pytest.mark.parametrize("heavy", [False, True])
def test_the_gate_runs_a_test_that_is_neither_long_nor_slow_exactly_once(heavy):
    command = ["/usr/bin/env", "make", "--dry-run", "--assume-old=setup", "test"]
    recipe = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    stage = STAGES["heavy"]
    selections = [*re.findall(r'pytest -m "(.+?)"', recipe), stage[stage.index("-m") + 1]]
    marks = {"heavy": heavy, "long": False, "slow": False}
    assert [eval(selection, marks) for selection in selections] == [not heavy, heavy]  # noqa: S307


def test_the_weekly_workflow_runs_every_part_of_the_full_run():
    command = ["/usr/bin/env", "make", "--silent", "--eval=parts: ; @echo $(PARTS)", "parts"]
    # An enclosing `make test-all` passes its own selection on in the environment.
    parts = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    workflow = (ROOT / ".github/workflows/weekly.yml").read_text()
    scheduled = " ".join(re.findall(r"^ {10}- (.+)", workflow, re.MULTILINE))
    assert "slow-system" in parts.split()
    assert sorted(scheduled.split()) == sorted(parts.split())


@pytest.mark.parametrize("target", ["setup", "demo", "cluster"])
@pytest.mark.parametrize("installed", ["this folder", "another clone", "a copy"])
def test_make_restores_the_editable_install(tmp_path, target, installed):
    clone = tmp_path / "my clone"
    venv.create(clone / ".venv", symlinks=True)
    (site_packages,) = clone.glob(".venv/lib/*/site-packages")
    sources = {"this folder": clone / "client", "another clone": tmp_path, "a copy": site_packages}
    files = [sources[name] / "shard_coordinator/__init__.py" for name in ("this folder", installed)]
    files += [clone / "pyproject.toml", clone / "configs/cluster.sh", clone / ".venv/.done"]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    (site_packages / "project.pth").write_text(str(sources[installed]))
    (clone / ".venv/bin/shard-coordinator").symlink_to("/bin/true")

    command = ["/usr/bin/env", "make", "-f", ROOT / "Makefile", target, "INSTALL=echo install"]
    output = subprocess.check_output(command, cwd=clone, env={"PATH": os.environ["PATH"]})
    assert output == (b"" if installed == "this folder" else b"install .\n")
