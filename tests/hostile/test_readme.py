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
    fragments = re.findall(r"`…(\w+?)…?`", text)
    assert len(fragments) > 10  # the pattern still finds the citations
    sources = "\n".join(path.read_text() for path in HERE.parent.rglob("test_*.py"))
    test_names = "\n".join(re.findall(r"def (test_\w+)", sources))
    assert [fragment for fragment in fragments if fragment.strip("_") not in test_names] == []
