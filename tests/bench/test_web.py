"""The web benchmark fails unless each key's counter returned 1, 2, 3 and so on, in any order.

A repeated, skipped or reset count would mean two owners, a request that ran twice, or lost state.
"""

import pytest

from bench.web.callers import Response, check_counts


def responses(**counts):
    """One response from worker 1 for each count of each key."""
    return [Response(1, key, count) for key, values in counts.items() for count in values]


@pytest.mark.parametrize(
    ("counts", "error"),
    [([1, 2, 2], "2 instead of 3"), ([3, 1], "3 instead of 2"), ([1, 2, 1], "1 instead of 2")],
    ids=["repeated", "skipped", "reset"],
)
def test_only_the_key_with_a_wrong_count_fails_the_run(counts, error):
    with pytest.raises(RuntimeError, match=f"key 'wrong' returned count {error}"):
        check_counts(responses(reordered=[2, 1, 3], wrong=counts))
