"""`first_result`, on virtual time. A candidate is a delay, and the result or error after it."""

import asyncio

import pytest

from shard_coordinator.network.race import HEAD_START_S, first_result

pytestmark = pytest.mark.usefixtures("virtual_time")


async def attempt(candidate):
    delay_s, outcome = candidate
    await asyncio.sleep(delay_s)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


@pytest.mark.parametrize(
    ("candidates", "result", "after_s", "unused"),
    [
        ([], None, 0, []),
        ([(0.1, "a"), (0, "b")], "a", 0.1, []),
        ([(99, "a")] * 20 + [(0, "b")], "b", HEAD_START_S, []),
        ([(2, "a"), (0, OSError())], "a", 2, []),
        ([(0, OSError()), (0, None), (0, "c"), (0, "d")], "c", 0, ["d"]),
    ],
)
async def test_the_first_result_is_returned_and_nothing_is_left(
    candidates, result, after_s, unused
):
    now, tasks, discarded = asyncio.get_running_loop().time, asyncio.all_tasks(), []
    began_at = now()
    assert await first_result(candidates, attempt, discarded.append) == result
    assert now() - began_at == pytest.approx(after_s, abs=0.01)
    assert (discarded, asyncio.all_tasks()) == (unused, tasks)


async def test_without_a_result_the_first_candidates_error_is_raised():
    with pytest.raises(OSError, match="first"):
        await first_result([(1, OSError("first")), (0, OSError("second"))], attempt)


async def test_a_result_that_arrives_with_a_cancellation_is_discarded():
    async def cancel_caller(candidate):
        caller.cancel()
        return candidate

    discarded = []
    caller = asyncio.create_task(first_result(["a"], cancel_caller, discarded.append))
    await asyncio.wait([caller])
    assert caller.cancelled()
    assert discarded == ["a"]
