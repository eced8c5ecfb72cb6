"""`shielded` passes on the outcome of shared work, and logs nothing for a caller that has left."""

import asyncio
import gc

import pytest

from shard_coordinator._support.tasks import shielded

ENDS = {
    "result": lambda work: work.set_result(7),
    "error": lambda work: work.set_exception(OSError("no quorum")),
    "cancellation": lambda work: work.cancel(),
}


@pytest.mark.parametrize(
    ("end", "expected"),
    [("result", int), ("error", OSError), ("cancellation", asyncio.CancelledError)],
)
async def test_the_outcome_reaches_every_caller_that_has_not_left(end, expected):
    work = asyncio.Future()
    leaving, staying = shielded(work), shielded(work)
    leaving.cancel()
    await asyncio.sleep(0)
    ENDS[end](work)
    outcomes = await asyncio.gather(staying, shielded(work), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [expected, expected]


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("turns", [0, 1])
async def test_nothing_is_logged_after_the_callers_have_left(end, turns):
    logged = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))
    work = asyncio.Future()
    for _ in range(3):
        shielded(work).cancel()
    for _ in range(turns):
        await asyncio.sleep(0)
    ENDS[end](work)
    await asyncio.sleep(0)
    del work
    gc.collect(0)
    assert logged == []
