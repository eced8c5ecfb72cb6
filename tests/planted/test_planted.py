"""Mutation testing with chosen bugs: the list matches the source, and each bug is caught.

Each entry of bugs.toml replaces `old` by `new` in one file, and names the test (`check`) that must
then fail. The runner plants it in a copy of the tree. The bug is *caught* only if an assertion of
that test fails, and *survives* if the test passes. Any other failure is inconclusive.
"""

import importlib
import shutil
from dataclasses import replace

import pytest

from tests.planted.__main__ import main
from tests.planted.runner import (
    BUGS,
    ROOT,
    Bug,
    InconclusiveError,
    plant_and_find_failing_test,
    require_checks_pass,
)


def marks_of(holder):
    """The names of the pytest marks on a module or function."""
    marks = getattr(holder, "pytestmark", [])
    return {mark.name for mark in (marks if isinstance(marks, list) else [marks])}


@pytest.mark.parametrize("name", BUGS)
def test_a_bug_applies_to_one_place_and_names_a_test_that_ci_runs(name):
    bug = BUGS[name]
    source = (ROOT / bug.file).read_text()
    assert bug.planted_in(source) != source
    compile(bug.planted_in(source), bug.file, "exec")
    file, _, function = bug.check.partition("[")[0].partition("::")
    module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
    assert "slow" not in marks_of(module) | marks_of(getattr(module, function))


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", BUGS)
def test_a_bug_is_caught(name):
    assert main([name]) == 0


# The runner, on a tree with one module and one test.

TRIPLING_BUG = Bug(
    file="coordinator/sums.py", old="n * 2", new="n * 3", check="tests/test_sums.py::test_double"
)
TESTS = """\
import pytest

def test_double():
    from coordinator.sums import double
    assert double(1) == 2

def test_other(): pass

@pytest.mark.slow
def test_slow(): pass

def test_broken(): assert False
"""


@pytest.fixture
def tree(tmp_path, monkeypatch):
    """A project with the module `coordinator.sums` and the tests above."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    files = {
        "pytest.ini": "",
        "coordinator/__init__.py": "",
        "coordinator/sums.py": "import os\ndef double(n): return n * 2\n",
        "tests/__init__.py": "",
        "tests/test_sums.py": TESTS,
        "tests/planted/plugin.py": (ROOT / "tests/planted/plugin.py").read_text(),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.long
def test_a_failed_assertion_is_a_catch_and_the_bug_is_removed_again(tree):
    assert plant_and_find_failing_test(tree, TRIPLING_BUG) == TRIPLING_BUG.check
    require_checks_pass(tree, [TRIPLING_BUG])


@pytest.mark.long
def test_a_survivor_fails_the_command(tree, monkeypatch, capsys):
    # n + n equals n * 2, so no test can catch this change.
    monkeypatch.setattr("tests.planted.__main__.BUGS", {"same": replace(TRIPLING_BUG, new="n + n")})
    monkeypatch.setattr(
        "tests.planted.__main__.copy_tree", lambda to: shutil.copytree(tree, to, dirs_exist_ok=True)
    )
    assert main([]) == 1
    assert "same: SURVIVED" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"old": "import os", "new": "import missing"}, "ModuleNotFoundError"),
        ({"new": "n * None"}, "TypeError"),
        ({"new": "os._exit(1)"}, "aborted"),
        ({"file": "tests/test_sums.py", "old": "import pytest", "new": "assert 0"}, "aborted"),
        ({"check": "tests/test_sums.py::test_other"}, "does not import"),
    ],
)
def test_a_failure_other_than_a_test_assertion_is_inconclusive(tree, change, reason):
    with pytest.raises(InconclusiveError, match=reason):
        plant_and_find_failing_test(tree, replace(TRIPLING_BUG, **change))


@pytest.mark.long
def test_source_from_outside_the_copy_is_noticed(tree):
    (tree / "coordinator/__init__.py").write_text(f"__path__ = [{str(ROOT / 'coordinator')!r}]")
    (tree / "tests/test_sums.py").write_text("import coordinator.core\ndef test_double(): pass")
    with pytest.raises(InconclusiveError, match="outside the copy"):
        require_checks_pass(tree, [TRIPLING_BUG])


@pytest.mark.long
@pytest.mark.parametrize(("test", "reason"), [("broken", "without a bug"), ("slow", "did not run")])
def test_a_check_must_pass_without_the_bug(tree, test, reason):
    with pytest.raises(InconclusiveError, match=reason):
        require_checks_pass(
            tree, [TRIPLING_BUG, replace(TRIPLING_BUG, check=f"tests/test_sums.py::test_{test}")]
        )
