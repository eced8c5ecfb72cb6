"""A response waits for the value that its shard's `state` generator holds open."""

import asyncio
from typing import Annotated

import pytest
from fastapi import BackgroundTasks, Depends, Request

from tests.asgi.serving.stored_service import WRITE_S, after, service_of

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
async def service():
    async with service_of(has_generator="holding") as service:
        yield service


async def add(request: Request):
    request.state.shard_state.value["count"] += 1


async def atomic(request: Request):
    async with request.state.shard_state.transaction() as counter:
        yield counter


async def test_a_write_and_a_read_that_shows_it_are_answered_after_the_save(service):
    async def read(request: Request):
        await asyncio.sleep(WRITE_S / 2)
        return request.state.shard_state.value["count"]

    shown, written = await asyncio.gather(service.call(read, "GET"), after(0.01, service.call(add)))
    assert (written.status, written.saved[0]) == (200, {"k": 1})
    assert (shown.body, shown.saved[0]) == (b"1", {"k": 1})


async def test_in_an_outage_a_write_is_unconfirmed_and_a_read_does_not_begin(service):
    async def take(request: Request):
        taken.append(request)

    service.database.is_down, taken = True, []
    written, read = await asyncio.gather(service.call(add), after(1, service.call(take, "GET")))
    assert (written.status, b"may still be saved" in written.body) == (503, True)
    assert (read.status, b"retry-after" in read.headers, taken) == (503, True, [])


@pytest.mark.parametrize("has_conflict", [False, True])
async def test_a_success_follows_the_commit_of_a_dependency(service, has_conflict):
    async def handler(counter: Annotated[dict, Depends(atomic)]):
        counter["count"] += 10
        await asyncio.sleep(1)

    calling = asyncio.create_task(service.call(handler, layers=1))
    if has_conflict:
        await after(0.5, service.call(add))
    reply = await calling
    assert (reply.status, reply.saved[0]) == ((503, {"k": 1}) if has_conflict else (200, {"k": 10}))


async def test_another_requests_failed_transaction_holds_no_response(service):
    async def fail(counter: Annotated[dict, Depends(atomic, scope="function")]):
        raise ValueError(counter)

    async def handler(background: BackgroundTasks):
        background.add_task(asyncio.sleep, 5)

    await service.call(fail)
    assert (await service.call(handler)).took_s < 1
