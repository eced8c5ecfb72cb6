"""A first result in about a minute: the scenarios, and the quick tests that catch planted bugs."""

import sys

import pytest

from tests.planted.runner import BUGS

if __name__ == "__main__":
    tests = [*sorted({bug.check for bug in BUGS.values()}), "tests/scenarios"]
    options = ["-m", "not slow and not long and not heavy", "--numprocesses=2", "--dist=loadfile"]
    sys.exit(pytest.main([*options, *tests, *sys.argv[1:]]))
