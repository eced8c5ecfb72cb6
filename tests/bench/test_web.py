"""The web benchmark fails unless each key's counter returned 1, 2, 3 and so on, in any order.

A repeated, skipped or reset count would mean two owners, a request that ran twice, or lost state.
"""

import pytest

from bench.web.client import CounterResponse, require_consecutive_counts


def responses(key, counts):
    return [CounterResponse(worker_pid=1, key=key, count=count) for count in counts]


@pytest.mark.parametrize(
    ("counts", "error"),
    [([1, 2, 2], "2 instead of 3"), ([3, 1], "3 instead of 2"), ([1, 2, 1], "1 instead of 2")],
    ids=["repeated", "skipped", "reset"],
)
def test_only_the_key_with_a_wrong_count_fails_the_run(counts, error):
    with pytest.raises(RuntimeError, match=f"key 'wrong' returned count {error}"):
        require_consecutive_counts(responses("reordered", [2, 1, 3]) + responses("wrong", counts))
