"""A caller gets `OutcomeUnknown`, and not `CallFailed`, while its change may still be made."""

import asyncio

import pytest

from shard_coordinator import CallFailed, Method, OutcomeUnknown, Stored
from tests.client.calls.fleet import Work, work

charge = Method[None, None]("charge")


async def in_transaction(stored, _router):
    async with stored.transaction() as charges:
        charges.append(1)


async def with_save(stored, _router):
    stored.value.append(1)
    await stored.save()


async def with_late_call(_stored, router):
    await router.ask("other", work, Work(sleep_s=5), timeout_s=1)


async def in_group(stored, router):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(with_late_call(stored, router))


async def wrapped(stored, router):
    try:
        await with_save(stored, router)
    except OutcomeUnknown as error:
        raise RuntimeError("cannot charge") from error


async def dismissed(stored, router):
    try:
        await with_late_call(stored, router)
    except OutcomeUnknown:
        raise RuntimeError("the program knows that this call does not matter") from None


async def with_own_time_limit(_stored, _router):
    await asyncio.wait_for(asyncio.Event().wait(), 1)


@pytest.mark.parametrize(
    ("handle", "expected"),
    [
        *[(one, OutcomeUnknown) for one in (in_transaction, with_save, wrapped)],
        *[(one, OutcomeUnknown) for one in (with_late_call, in_group)],
        *[(one, CallFailed) for one in (dismissed, with_own_time_limit)],
    ],
)
async def test_a_handler_that_ends_with_an_unconfirmed_step(fleet, handle, expected):
    is_up = asyncio.Event()

    async def load(_shard, _key):
        return []

    async def save(_shard, _key, value):
        if value and not is_up.is_set():
            raise ConnectionError("the database is down")

    executor = fleet.executor("a", state=Stored(load, save=save))

    @executor.serve(charge)
    async def on_charge(_shard, _request, stored):
        await handle(stored, fleet.router)

    @executor.serve(work)
    async def on_work(_shard, request):
        await asyncio.sleep(request.sleep_s)
        return ""

    await fleet.enter(executor)
    error = await fleet.start("x", None, charge)
    is_up.set()
    assert type(error) is expected
    assert "no answer within 30 s" not in str(error)


async def test_an_owners_error_has_no_terminal_escapes(fleet):
    executor, echo = fleet.executor("a"), Method[str, None]("echo")

    @executor.serve(echo)
    async def on_echo(_shard, text):
        raise ValueError(text)

    await fleet.enter(executor)
    error = await fleet.start("x", "\x1b[2J\x9b1m\r\x07é", echo)
    assert str(error).endswith(r"ValueError: \x1b[2J\x9b1m\x0d\x07é")
