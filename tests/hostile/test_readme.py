"""The test files and test names that this directory's README cites exist.

The README abbreviates a test name to a fragment, such as `…_leaves_no_cyclic_garbage`.
"""

import re
from pathlib import Path

HERE = Path(__file__).parent


def test_cited_files_exist():
    text = (HERE / "README.md").read_text()
    referenced = set(re.findall(r"`((?:[a-z]+/)*(?:test_\w+|machine)\.py)`", text))
    assert len(referenced) > 20  # the pattern still finds the citations
    for name in referenced:
        assert (HERE / name).exists() or (HERE.parent / name).exists(), name


def test_cited_test_names_exist():
    text = (HERE / "README.md").read_text()
    known = "\n".join(path.read_text() for path in HERE.parent.rglob("test_*.py"))
    for part in re.findall(r"`…(\w+?)…?`", text):
        assert part.strip("_") in known, part
