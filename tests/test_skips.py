"""CI fails on a skip that tests/skips.py does not list."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
IN_TEST = "def test_it(): pytest.skip({!r})"


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "is_strict", "does_pass"),
    [
        (IN_TEST.format("needs nginx"), False, True),
        (IN_TEST.format("needs nginx"), True, False),
        (IN_TEST.format("cannot create a PID namespace"), True, True),
        ("@pytest.mark.skip(reason='later')\ndef test_it(): pass", True, False),
        ("pytest.importorskip('no_such_module')", True, False),
    ],
)
def test_only_a_listed_skip_passes(tmp_path, source, is_strict, does_pass):
    (tmp_path / "test_skipped.py").write_text(f"import pytest\n{source}\n")
    (tmp_path / "test_passing.py").write_text("def test_other(): pass\n")
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--basetemp=temporary"],
        cwd=tmp_path,
        env=os.environ
        | {
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "FAIL_ON_SKIP": "1" if is_strict else "",
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode == 0) == does_pass, result.stdout
    assert ("list it in tests/skips.py" in result.stdout) != does_pass
