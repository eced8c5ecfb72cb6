"""A shard whose stop waits for its turn keeps acting only while no other executor can own it."""

import asyncio

import pytest

from shard_coordinator import Executor
from tests.client.assignments import to_prepare, to_release, to_run
from tests.client.callback_log import noop
from tests.client.fake_coordinator import FakeCoordinator
from tests.waiting import until

LOSSES = {
    "unassigned": {},
    "lower-epoch": {"queued": to_run(epoch=4)},
    "only-prepared": {"queued": to_prepare(epoch=6)},
}


@pytest.mark.parametrize("was_queued", [False, True], ids=["running", "queued"])
@pytest.mark.parametrize("loss", LOSSES)
async def test_a_shard_that_waits_to_stop_may_not_act_once_it_is_no_longer_owned(loss, was_queued):
    fake, stopping, may_finish = FakeCoordinator(), [], asyncio.Event()

    async def on_stop(shard):
        stopping.append(shard.key)
        await may_finish.wait()

    async def assign(**others):
        fake.assign(slow=to_release(epoch=5), **others)
        await until(lambda: f"%3A{fake.revision}&" in fake.polls[-1])  # the executor has read it

    fake.assign(slow=to_run(epoch=5), queued=to_run(epoch=5))
    options = {"transport": fake, "max_concurrent_callbacks": 1, "leave_timeout_s": 0.1}
    async with Executor(
        "http://fake", namespace="jobs", name="a", on_start=noop, on_stop=on_stop, **options
    ) as executor:
        try:
            await until(lambda: executor.owned("slow") and executor.owned("queued"))
            shard = executor.owned("queued")
            await assign(queued=to_run(epoch=5))
            await until(lambda: stopping)  # "slow" has the only slot
            if was_queued:
                await assign(queued=to_release(epoch=5))
            assert shard.may_act()
            await assign(**LOSSES[loss])
            assert not shard.may_act()
            assert stopping == ["slow"]
        finally:
            may_finish.set()
