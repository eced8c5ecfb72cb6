"""The kit's `timeout` works in a task that is cleaning up after a cancellation.

Before Python 3.11.3, `asyncio.timeout` raises CancelledError there instead of TimeoutError.
"""

import asyncio

import pytest

from shard_coordinator._support.timeouts import timeout


async def cancel_self_then_time_out_in_cleanup(*, is_cancelled_again):
    task = asyncio.current_task()
    task.cancel()
    try:
        await asyncio.Event().wait()
    finally:
        async with timeout(0):
            if is_cancelled_again:
                asyncio.get_running_loop().call_soon(task.cancel)
            await asyncio.Event().wait()


async def test_an_expired_timeout_raises_timeout_error():
    with pytest.raises(TimeoutError):
        await asyncio.create_task(cancel_self_then_time_out_in_cleanup(is_cancelled_again=False))


async def test_a_second_cancellation_wins_over_the_timeout():
    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(cancel_self_then_time_out_in_cleanup(is_cancelled_again=True))
