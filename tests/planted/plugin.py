"""A pytest plugin that records how each test ended, and which source files were imported.

runner.py reads the report to tell a failed assertion, which catches a planted bug, from any other
error.

A *planted bug* is a deliberate fault that runner.py writes into a copy of the source, to check that
a test notices it. The list of imported files shows whether the tests really ran that copy.
"""

import json
import sys
from pathlib import Path

import pytest

REPORT = "planted-report.json"
PACKAGES = ("coordinator", "shard_coordinator", "tests")

_results = {"passed": [], "failed": [], "errors": []}


def _is_failed_assertion(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):  # Hypothesis found several failures
        return all(map(_is_failed_assertion, error.exceptions))
    if isinstance(error, pytest.fail.Exception):
        return "pytest-timeout" not in str(error)
    return isinstance(error, AssertionError)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.excinfo is None:
        if call.when == "call":
            _results["passed"].append(item.nodeid)
    elif call.when == "call" and _is_failed_assertion(call.excinfo.value):
        _results["failed"].append(item.nodeid)
    else:
        _results["errors"].append(f"{item.nodeid}: {call.excinfo.typename} in {call.when}")
    return report


def pytest_sessionfinish(session):
    imported = [
        module.__file__
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] in PACKAGES and getattr(module, "__file__", None)
    ]
    Path(session.config.rootpath, REPORT).write_text(json.dumps(_results | {"imported": imported}))
