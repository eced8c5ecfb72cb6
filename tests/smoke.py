"""A first result in about a minute: the scenarios, and the quick tests that catch planted bugs."""

import sys

import pytest

from tests.planted.runner import BUGS

if __name__ == "__main__":
    tests = [*sorted({bug.check for bug in BUGS.values()}), "tests/scenarios"]
    sys.exit(pytest.main(["-m", "not slow and not long", *tests, *sys.argv[1:]]))
