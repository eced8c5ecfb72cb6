"""A request's `store.use` blocks during an exit and an outage, in virtual time."""

import asyncio
import contextlib

import pytest
from fastapi import BackgroundTasks, Request

from shard_coordinator.asgi import Reject
from shard_coordinator.errors import Misdirected
from shard_coordinator.stored.entries import OpenShard
from tests.asgi.serving.stored_service import Service, after, service_of

KINDS = pytest.mark.parametrize("has_generator", [False, True])


async def add_to(service, shard, key, *, in_transaction=False):
    async with (
        service.store.use(shard, key) as counter,
        counter.transaction() if in_transaction else contextlib.nullcontext(),
    ):
        counter.value["count"] += 1


async def during_exit(service, work):
    """Run `work` before the exit and after its beginning. The second run closes the shard."""
    calls = work(), after(0.5, work()), after(0.2, service.executor.leave())
    *results, _ = await asyncio.gather(*calls)
    return results


@KINDS
@pytest.mark.parametrize("place", ["POST", "GET", "transaction", "task", "background task"])
async def test_a_request_for_which_an_exit_waits_can_use_a_further_key(has_generator, place):
    async def buy(shard):
        await add_to(service, shard, "k/debits")
        await asyncio.sleep(2)
        assert shard.activity.is_stopping
        order = add_to(service, shard, "k/orders", in_transaction=place == "transaction")
        await (asyncio.create_task(order) if place == "task" else order)

    async def handler(request: Request, tasks: BackgroundTasks):
        if place == "background task":
            tasks.add_task(buy, request.state.shard)
        else:
            await buy(request.state.shard)

    async with service_of(has_generator=has_generator) as service:
        method = "GET" if place == "GET" else "POST"
        replies = await during_exit(service, lambda: service.call(handler, method))
    assert [(reply.status, reply.error) for reply in replies] == [(200, None)] * 2
    assert service.database.counts() == {"k/debits": 2, "k/orders": 2}


@pytest.mark.parametrize("outer", ["in_use", "use"])
async def test_a_block_for_which_an_exit_waits_can_use_a_further_key(outer):
    async def buy():
        async with contextlib.AsyncExitStack() as stack:
            if outer == "use":
                await stack.enter_async_context(service.store.use(shard, "debits"))
            else:
                stack.enter_context(shard.in_use())
            await asyncio.sleep(2)
            assert shard.activity.is_stopping
            await add_to(service, shard, "orders")

    async with service_of(has_generator=True) as service:
        shard = service.executor.owned("0")
        await during_exit(service, buy)
    assert service.database.counts() == {"orders": 2}


async def test_a_task_that_has_outlived_its_request_gets_no_key_during_an_exit():
    async def leave_task(request: Request):
        tasks.append(asyncio.create_task(after(2, add_to(service, request.state.shard, "k/a"))))

    async def wait():
        await asyncio.sleep(3)

    tasks = []
    async with service_of() as service:
        await service.call(leave_task)
        await during_exit(service, lambda: service.call(wait))
    assert isinstance(tasks[0].exception(), Misdirected)


def using(service, key):
    async def handler(request: Request):
        async with service.store.use(request.state.shard, key) as counter:
            return counter.value

    return handler


@pytest.mark.heavy
@KINDS
@pytest.mark.parametrize("key", ["k/child", "order-k", "foreign"])
@pytest.mark.parametrize("fault", ["error", "timeout"])
@pytest.mark.parametrize(
    "fields",
    [{}, {"method": "GET"}, {"method": "GET", "headers": [(b"accept", b"text/event-stream")]}],
)
async def test_a_further_key_whose_load_fails_gets_503(
    has_generator, key, fault, fields, monkeypatch
):
    monkeypatch.setattr(OpenShard, "is_home_of", lambda _run, key: key == "k")
    async with service_of(has_generator=has_generator) as service:
        service.database.is_down = fault == "error"
        service.database.delay_s = 0 if fault == "error" else 15
        reply = await service.call(using(service, key), **fields)
    assert (reply.status, reply.error) == (503, None)


async def test_a_failed_reload_gets_503():
    async def handler(request: Request):
        await request.state.stored.reload()

    async with service_of() as service:
        service.database.is_down = True
        reply = await service.call(handler)
    assert (reply.status, reply.error) == (503, None)


async def test_a_handler_still_gets_the_error_of_its_load():
    async def handler(request: Request):
        try:
            await using(service, "k/child")(request)
        except OSError as error:
            return str(error)

    async with service_of() as service:
        service.database.is_down = True
        reply = await service.call(handler)
    assert (reply.status, reply.body) == (200, b'"cannot load"')


async def test_a_generator_that_has_rejected_its_key_before_still_makes_writes_wait(monkeypatch):
    async def open_store(self, shard):
        if not attempts:
            attempts.append(shard)
            raise Reject(404)
        async with self.store.open(shard):
            yield

    async def handler(request: Request):
        await add_to(service, request.state.shard, "k")

    attempts = []
    monkeypatch.setattr(Service, "open_store", open_store)
    async with service_of(has_generator=True) as service:
        assert (await service.call(handler)).saved[0] == {"k": 1}
