"""A method that is served `while_stopping` reaches the work for which a stop waits."""

import asyncio

import pytest

from shard_coordinator import Method, Stored

report = Method[None, str]("report")
other = Method[None, str]("other")


async def add(fleet, name, state, work_s):
    executor = fleet.executor(name, state=state)

    async def on_call(shard, _request, state):
        with shard.in_use():
            state.append(1)
            await asyncio.sleep(0.3)
        return name

    executor.serve(report, while_stopping=True)(on_call)
    executor.serve(other)(on_call)

    @executor.task
    async def reply(shard):
        with shard.in_use():
            await asyncio.sleep(work_s)
        await asyncio.Event().wait()

    return await fleet.enter(executor)


def stored():
    async def load(_shard, _key):
        return []

    async def save(*_):
        await asyncio.sleep(0.05)

    return Stored(load, save=save)


def generator():
    async def open_state(_shard):
        yield []

    return open_state


@pytest.mark.parametrize("new_state", [stored, generator])
@pytest.mark.heavy
async def test_it_runs_late_in_an_exit_and_does_not_prolong_it(fleet, new_state):
    old = await add(fleet, "old", new_state(), work_s=19)
    await fleet.cluster.declare("x")
    await add(fleet, "new", new_state(), work_s=0)
    began_at, leaving = fleet.cluster.now(), asyncio.create_task(old.leave())
    await asyncio.sleep(14)
    waiting, reports = fleet.start("x", None, other), []
    while not leaving.done():  # they overlap, so only the rule can let the shard stop
        reports.append(fleet.start("x", None, report))
        await asyncio.sleep(0.1)
    assert fleet.cluster.now() - began_at < 21
    owners = await asyncio.gather(*reports)
    assert (set(owners[:30]), set(owners), await waiting) == ({"old"}, {"old", "new"}, "new")
