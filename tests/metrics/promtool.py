"""Runs promtool, the command-line tool with which Prometheus checks and unit-tests rules.

The tests of the metrics, alerts and Grafana queries use it, so that Prometheus itself judges them.
`needs_promtool` skips a test where the tool is missing.
"""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

PROMTOOL = shutil.which("promtool") or ""
needs_promtool = pytest.mark.skipif(
    not PROMTOOL, reason="promtool is not installed (Debian: prometheus)"
)


def assert_promtool_succeeds(*arguments: str | Path) -> None:
    result = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def assert_rule_tests_pass(folder: Path, suite: dict[str, Any]) -> None:
    """Write `suite` into the folder as a unit test file, and run `promtool test rules` on it."""
    path = folder / "rule_tests.yml"
    path.write_text(json.dumps(suite))  # JSON is YAML
    assert_promtool_succeeds("test", "rules", path)
