"""Requests that hold a connection while they wait for a save that needs one, in virtual time."""

import asyncio
import contextlib
import dataclasses
from typing import Annotated

import pytest
from fastapi import BackgroundTasks, Depends, Request
from fastapi.responses import FileResponse, StreamingResponse

from shard_coordinator.asgi.serving import held_read
from tests.asgi.serving.stored_service import WRITE_S, add, after, read, service_of

POOL_SIZE = 3
READ_S = 1
KINDS = pytest.mark.parametrize("has_generator", [False, True])


@pytest.fixture
async def service():
    async with service_of() as service:
        yield service


def share_pool(service):
    """Return a dependency that holds a connection of the pool which the store's `save` uses."""
    pool = service.database.pool = asyncio.Semaphore(POOL_SIZE)

    async def connection():
        async with pool:
            yield

    return connection


def counting(service):
    async def handler(request: Request):
        async with service.store.use(request.state.shard, "k") as counter:
            counter.value["count"] += 1

    return handler


async def reads_and_a_write(service, read):
    """Return the replies to a write, and to the reads that have emptied the pool before it."""
    write = after(READ_S / 2, service.call(counting(service)))
    return await asyncio.gather(write, *(read() for _ in range(POOL_SIZE + 1)))


def hints(caplog):
    return [line for line in caplog.messages if "key_not_available" in line and "pool" in line]


@pytest.mark.parametrize("layers", [0, 1])
@pytest.mark.parametrize(
    ("has_generator", "query"),
    [(False, "before the use"), (False, "after the use"), (True, "after the use")],
)
async def test_reads_return_their_connections_while_they_wait(has_generator, layers, query):
    async with service_of(has_generator=has_generator) as service:
        await service.call(counting(service))
        connection = share_pool(service)

        async def show(request: Request, _: Annotated[None, Depends(connection)]):
            await asyncio.sleep(READ_S * (query == "before the use"))
            async with service.store.use(request.state.shard, "k") as counter:
                await asyncio.sleep(READ_S * (query == "after the use"))
                return counter.value["count"]

        replies = await reads_and_a_write(service, lambda: service.call(show, "GET", layers=layers))
    assert {(reply.status, reply.saved[0]["k"]) for reply in replies} == {(200, 2)}
    assert max(reply.took_s for reply in replies) < 3 * READ_S


async def test_reads_that_empty_the_pool_before_their_use_time_out_with_a_hint(caplog):
    async with service_of(has_generator=True) as service:
        await service.call(counting(service))
        connection = share_pool(service)

        async def show(request: Request, _: Annotated[None, Depends(connection)]):
            await after(READ_S, counting(service)(request))

        _, first, *_ = await reads_and_a_write(service, lambda: service.call(show, "GET"))
        assert (first.status, first.took_s) == (503, pytest.approx(READ_S + 10, abs=0.2))
        await service.cluster.until(lambda: service.database.counts()["k"] >= 2)
    assert hints(caplog)


async def test_a_get_takes_nothing_during_a_slow_save_if_its_client_leaves():
    async with service_of(has_generator=True) as service:
        await service.call(counting(service))
        service.database.delay_s = 8
        take = after(0.1, service.call(counting(service), "GET", leaves_after_s=5))
        await asyncio.gather(service.call(counting(service)), take, asyncio.sleep(20))
    assert service.database.counts() == {"k": 2}


def sending(connection, parts, length=None):
    """Like Django, which returns its connection after the response, and may state no length."""

    async def app(_scope, _receive, send):
        async with contextlib.asynccontextmanager(connection)():
            await asyncio.sleep(READ_S)
            headers = [] if length is None else [(b"content-length", b"%d" % length)]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            message = {"type": "http.response.body"}
            for number, part in enumerate(parts, 1):
                message.update(body=part, more_body=number < len(parts))
                await send(message)

    return app


@pytest.mark.parametrize(("parts", "length"), [([b"ab"], None), ([b"a", b"b", b""], 2)])
async def test_a_read_without_a_length_or_in_parts_returns_its_connection(service, parts, length):
    app = sending(share_pool(service), parts, length)
    write, *reads = await reads_and_a_write(service, lambda: service.call_app(app, "GET"))
    assert (write.status, write.took_s < 2 * READ_S) == (200, True)
    assert {(one.body, one.is_complete, one.saved[0]["k"]) for one in reads} == {(b"ab", True, 1)}


@pytest.mark.parametrize("length", [None, 2 << 20])
async def test_a_streamed_read_waits_at_most_for_the_timeout(service, length, caplog):
    app = sending(share_pool(service), [b"a", b"b"], length)
    _, *reads = await reads_and_a_write(service, lambda: service.call_app(app, "GET"))
    assert (reads[0].status, reads[0].error) == (503, None)
    assert reads[0].took_s == pytest.approx(READ_S + 10, abs=0.01)
    assert (reads[-1].status, service.database.counts()) == (200, {"k": 1})
    assert hints(caplog)


async def test_that_limit_also_holds_if_the_save_hangs_only_at_its_retry(service):
    app, database = sending(share_pool(service), [b"a", b"b"]), service.database
    pool, database.pool = database.pool, None  # the first save raises at once
    asyncio.get_running_loop().call_later(READ_S / 2 + 0.01, setattr, database, "pool", pool)
    async with asyncio.timeout(100):
        _, first, *_ = await reads_and_a_write(service, lambda: service.call_app(app, "GET"))
    assert (first.status, first.took_s) == (503, pytest.approx(READ_S + 10, abs=0.01))
    await service.cluster.until(lambda: database.counts() == {"k": 1})


@KINDS
async def test_writes_that_empty_the_pool_time_out_with_a_hint(has_generator, caplog):
    async with service_of(has_generator=has_generator) as service:
        connection = share_pool(service)

        async def write(request: Request, _: Annotated[None, Depends(connection)]):
            await asyncio.sleep(READ_S)  # so that all have their connections before the first save
            await counting(service)(request)

        replies = await asyncio.gather(*(service.call(write) for _ in range(POOL_SIZE)))
        assert {(reply.status, reply.took_s < READ_S + 11) for reply in replies} == {(503, True)}
        await service.cluster.until(lambda: service.database.counts() == {"k": POOL_SIZE})
    assert hints(caplog)


async def slow_read(request: Request):
    await asyncio.sleep(READ_S)
    return await read(request)


@pytest.mark.parametrize(("leaves_after_s", "took_s"), [(None, READ_S + 300), (30, 30)])
async def test_reads_whose_outer_middleware_empties_the_pool_do_not_wait_for_ever(
    service, caplog, leaves_after_s, took_s
):
    connection = contextlib.asynccontextmanager(share_pool(service))

    async def call():
        async with connection():
            return await service.call(slow_read, "GET", leaves_after_s=leaves_after_s)

    async with asyncio.timeout(400):
        _, first, *_ = await reads_and_a_write(service, call)
    assert (first.status, first.took_s) == (503, pytest.approx(took_s, abs=0.01))
    await service.cluster.until(lambda: service.database.counts() == {"k": 1})
    assert len(hints(caplog)) >= (1 if leaves_after_s else 2)  # for the write, and for the reads


def held(service, handler, *, is_edited=False, **fields):
    """Begin a read whose response waits for a save that takes 5 s."""
    service.database.delay_s = 5
    if is_edited:  # the save fails, and its retry finds the edit
        service.database.refused.add("k")
        asyncio.get_running_loop().call_later(2, service.database.edited.add, "k")
    service.write = asyncio.create_task(after(READ_S / 2, service.call(add)))
    return asyncio.create_task(service.call(handler, "GET", **fields))


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_held_response_is_sent_although_the_application_then_raises(service, is_edited):
    async def fail():
        raise LookupError

    async def handler(request: Request, tasks: BackgroundTasks):
        tasks.add_task(fail)
        return await slow_read(request)

    reply = await held(service, handler, is_edited=is_edited)
    assert (reply.status, reply.is_complete) == (503 if is_edited else 200, True)
    assert type(reply.error) is LookupError


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_background_task_does_not_delay_a_held_response_or_outlive_its_key(
    service, is_edited
):
    async def work():
        done.append(await asyncio.sleep(60))

    async def handler(request: Request, tasks: BackgroundTasks):
        tasks.add_task(work)
        return await slow_read(request)

    done = []
    reply = await held(service, handler, is_edited=is_edited)
    assert (reply.status, reply.error, len(done)) == (
        (503, None, 0) if is_edited else (200, None, 1)
    )
    assert reply.took_s < 7


def tasks_of_held_reads():
    return [task for task in asyncio.all_tasks() if "HeldRead" in task.get_coro().__qualname__]


@pytest.mark.parametrize("event", ["client leaves", "cancellation"])
async def test_a_held_response_ends_with_its_request(service, event, caplog):
    request = held(service, slow_read, leaves_after_s=2 if event == "client leaves" else None)
    await asyncio.sleep(1.9)
    assert tasks_of_held_reads()
    if event == "cancellation":
        request.cancel()
    await asyncio.sleep(0.2)
    assert (request.done(), tasks_of_held_reads()) == (True, [])
    assert ((await service.write).status, caplog.text.count("key_not_available")) == (200, 0)


async def test_a_held_response_ignores_a_disconnect_that_may_be_false(service, monkeypatch):
    monkeypatch.setattr(held_read, "reports_false_disconnects", lambda: True)
    assert (await held(service, slow_read, leaves_after_s=0)).status == 200


@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_quiet_stream_begins_or_fails_when_the_save_ends(service, is_edited):
    async def parts():
        await asyncio.sleep(20)
        yield "a"

    async def handler():
        await asyncio.sleep(READ_S)
        return StreamingResponse(parts())

    reply = await held(service, handler, is_edited=is_edited)
    assert (reply.status, reply.error) == (503 if is_edited else 200, None)
    assert (reply.began_s < 7, reply.body == b"a") == (True, not is_edited)


async def test_a_held_stream_that_fails_is_not_sent_later(service):
    async def parts():
        raise LookupError
        yield

    async def handler():
        await asyncio.sleep(READ_S)
        return StreamingResponse(parts())

    reply = await held(service, handler)
    await asyncio.sleep(10)
    assert (reply.status, type(reply.error)) == (None, LookupError)


async def test_a_file_is_passed_on_before_a_background_task_deletes_it(service, tmp_path):
    (path := tmp_path / "report").touch()

    async def delete():
        saved.append(service.database.counts())

    async def handler(tasks: BackgroundTasks):
        await asyncio.sleep(READ_S)
        tasks.add_task(delete)
        return FileResponse(path, stat_result=path.stat())

    saved = []
    reply = await held(service, handler, extensions={"http.response.pathsend": {}})
    assert (reply.status, saved) == (200, [{"k": 1}])


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("fault", "lasts_s", "is_streamed"),
    [
        ("fails", 400, False),
        ("fails", 400, True),
        ("hangs", 120, False),
        ("hangs with its own connections", 400, False),
        ("hangs with its own connections", 400, True),
    ],
)
async def test_a_patient_client_gets_its_item_after_an_outage(service, fault, lasts_s, is_streamed):
    async def parts():
        yield "1"

    async def take(request: Request):
        await asyncio.sleep(READ_S)
        request.state.shard_state["count"] -= 1
        return StreamingResponse(parts()) if is_streamed else 1

    def heal():
        database.is_down, database.delay_s = False, WRITE_S

    database, backend = service.database, service.store._cache().backend
    if "own connections" in fault:
        backend.abilities = dataclasses.replace(backend.abilities, may_share_pool=False)
    request = held(service, take)
    database.is_down, database.delay_s = (True, WRITE_S) if fault == "fails" else (False, lasts_s)
    asyncio.get_running_loop().call_later(lasts_s, heal)
    reply = await request
    assert (reply.status, reply.body, reply.began_s > lasts_s) == (200, b"1", True)


@pytest.mark.heavy
async def test_a_stream_keeps_its_item_while_many_keys_take_turns_to_fail(service):
    async def parts():
        yield "1"

    async def take(request: Request):
        await asyncio.sleep(READ_S)
        request.state.shard_state["count"] -= 1
        return StreamingResponse(parts())

    async def change_others(request: Request):
        for key in map(str, range(100)):
            async with service.store.use(request.state.shard, key) as counter:
                counter.value["count"] += 1

    await service.call(change_others)  # loads them
    request = held(service, take)
    service.database.is_down, service.database.delay_s = True, 3
    asyncio.get_running_loop().call_later(100, setattr, service.database, "is_down", False)
    reply, _ = await asyncio.gather(request, after(2 * READ_S, service.call(change_others)))
    assert (reply.status, reply.body, reply.began_s > 100) == (200, b"1", True)
