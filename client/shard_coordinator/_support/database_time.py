"""Lets a test replace the clock by which messages become due and receipts expire."""

from collections.abc import Callable

_source: Callable[[], int] | None = None


def simulated_unix_ms() -> int | None:
    """Return the Unix time that a test has set in place of the databases' clocks, if any."""
    source = _source
    return None if source is None else source()


def override_database_time(source: Callable[[], int] | None) -> None:
    """For tests: replace the databases' clocks for the whole process. None restores them."""
    global _source  # noqa: PLW0603 - one clock per process
    _source = source
