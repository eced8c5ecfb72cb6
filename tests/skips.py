"""The skips that CI accepts. With `FAIL_ON_SKIP=1`, any other skip is a failure."""

import pytest

EXPECTED = {
    "--public-aiohttp turns the fast path off": "`make test` runs it with the fast path",
    "the fast path is off: --public-aiohttp": "`make test` runs it with the fast path",
    "cannot create a PID namespace": "a container may forbid it",
    "cannot create a cgroup with a memory limit": "a container may forbid it",
    "the user nobody cannot run this checkout": "the checkout may be in root's home folder",
}
"""The start of each message, and why the skip is acceptable."""


def fail_unless_expected(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Turn the report of an unexpected skip into a failure."""
    if not report.skipped:
        return
    is_skip = isinstance(report.longrepr, tuple)  # an expected failure has its traceback there
    message = report.longrepr[2].removeprefix("Skipped: ") if is_skip else "expected to fail"
    if not message.startswith(tuple(EXPECTED)):
        report.outcome = "failed"
        report.longrepr = (
            f"Skipped: {message}. Provide what it needs, or list it in tests/skips.py."
        )
