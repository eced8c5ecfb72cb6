"""The simulator minimizes a failing fault script by dropping the lines that it does not need.

`shorten(lines, fails, may_continue)` does the search on line numbers. `shrink(seed)` applies it to
a real simulation. `fails` says whether a script of just the given lines still fails, and
`may_continue` is asked before each try.
"""

import pytest

from tests.sim.shrink import shorten, shrink


@pytest.mark.parametrize("needed", [{17}, {0, 39}, {3, 4, 5}, set()], ids=str)
def test_only_lines_needed_for_the_failure_remain(needed):
    assert shorten(range(40), lambda numbers: needed <= set(numbers)) == sorted(needed)


def test_a_few_lines_of_many_are_found_in_few_tries():
    tries = []

    def fails(numbers):
        tries.append(numbers)
        return {11, 90} <= set(numbers)

    assert shorten(range(100), fails) == [11, 90]
    assert len(tries) < 60  # dropping one line at a time would take at least 100


def test_stopping_early_returns_the_shortest_script_so_far():
    allowed = iter([True] * 3)  # three tries
    left = shorten(
        range(64), fails=lambda numbers: 5 in numbers, may_continue=lambda: next(allowed, False)
    )
    assert 5 in left
    assert len(left) == 32  # the first half is needed, the second was dropped


def test_passing_seed_is_not_shrunk():
    with pytest.raises(ValueError, match="seed 0 does not fail"):
        shrink(seed=0)
