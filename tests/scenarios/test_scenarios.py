"""Runs the scenario scripts in this folder and compares them with their recorded traces.

Each `*.txt` file lists commands for the state machine or the leader, each followed by a trace of
what it changed. `scripts.py` describes the format. `make rewrite` regenerates the traces.
"""

import os
from pathlib import Path

import pytest

from tests.scenarios.scripts import Script, parse_script, render_script

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
IS_REWRITE = bool(os.environ.get("REWRITE"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_produces_its_recorded_trace(path: Path) -> None:
    script = Script()  # keeps the state from one command to the next
    blocks = parse_script(path.read_text())
    text = render_script([(command, script.trace(command)) for command, _recorded in blocks])
    if IS_REWRITE:
        path.write_text(text)
    assert text == path.read_text()


def test_scripts_exist_and_start_with_a_description() -> None:
    assert len(SCRIPTS) >= 10
    assert all(path.read_text().startswith("# ") for path in SCRIPTS)
