"""The error of a task that the middleware's `state` generator holds is logged."""

import asyncio

from tests.waiting import until


async def test_a_failed_task_is_logged_and_the_key_keeps_its_state(workers, caplog):
    loads, may_fail = [], asyncio.Event()

    async def consume():
        await may_fail.wait()
        raise ConnectionResetError("the broker has gone")

    async def state(shard):
        loads.append(shard.key)
        consumer = asyncio.create_task(consume())
        yield "state"
        consumer.cancel()

    await workers.start("a", state=state, owning_key="x")
    may_fail.set()
    await until(lambda: "shard_task_failed" in caplog.text)
    assert "the broker has gone" in caplog.text
    assert await workers.who_serves("/k/x", via="a") == "a"
    assert loads == ["x"]
