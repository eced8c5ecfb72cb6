"""A response reports success only after its changes are saved: in an executor, in virtual time."""

import asyncio
import contextlib
import threading
from typing import Annotated

import litestar
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.responses import RedirectResponse

from shard_coordinator import Executor, LoadRecorder, Stored, shard_for
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.asgi.base.record import RECORD, RequestRecord
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.serving.stored import StoredKeys
from shard_coordinator.errors import FencedOut
from shard_coordinator.ownership.participants import Participant
from shard_coordinator.testing import LocalCluster
from tests.asgi.serving.stored_service import (
    WRITE_S,
    Database,
    add,
    answering,
    read,
    service_of,
    streaming,
)
from tests.client.executor.runs.run_kinds import forever, new_executor


@pytest.fixture
async def service():
    async with service_of() as service:
        yield service


@pytest.mark.heavy
@pytest.mark.parametrize("layers", [0, 2])
@pytest.mark.parametrize(
    ("method", "response", "waits"),
    [
        *((method, Response("ok"), True) for method in ("POST", "PUT", "PATCH", "DELETE", "MOVE")),
        ("POST", Response(status_code=204), True),
        ("POST", RedirectResponse("/", 303), True),
        ("POST", Response(status_code=409), True),
        ("POST", Response(status_code=500), False),
        ("GET", Response(status_code=404), False),
        *((method, Response("ok"), False) for method in ("GET", "HEAD", "OPTIONS")),
    ],
)
async def test_a_successful_write_waits_for_its_save(service, method, response, waits, layers):
    reply = await service.call(answering(response), method, layers=layers)
    assert (reply.status, reply.is_complete) == (response.status_code, True)
    assert reply.saved[0] == ({"k": 1} if waits else {})
    await service.cluster.until(lambda: service.database.counts() == {"k": 1})


@pytest.mark.parametrize(("scope", "expected"), [("function", {"k": 1}), ("request", {})])
async def test_only_a_dependency_of_the_function_ends_before_the_response(service, scope, expected):
    async def counting(request: Request):
        yield
        await add(request)

    async def handler(_: Annotated[None, Depends(counting, scope=scope)]):
        pass

    assert (await service.call(handler)).saved[0] == expected
    await service.cluster.until(lambda: service.database.counts() == {"k": 1})


async def test_a_service_can_choose_to_respond_first():
    async with service_of(respond_before_save=True) as service:
        assert (await service.call(add)).saved[-1] == {}
        await asyncio.sleep(1.2)
        assert service.database.counts() == {"k": 1}
    with pytest.raises(TypeError, match="respond_before_save must be True or False, got 'no'"):
        Stored(print, print, respond_before_save="no")


async def test_save_within_s_does_not_let_a_response_go_first():
    async with service_of(save_within_s=600) as service:
        reply = await service.call(add)
        assert (reply.saved[0], reply.took_s) == ({"k": 1}, pytest.approx(WRITE_S, abs=0.01))


async def test_a_write_that_changes_nothing_creates_no_row_but_waits_for_what_it_saw(service):
    assert (await service.call(read)).took_s < 0.01
    assert service.database.writes == []
    first = asyncio.create_task(service.call(add))
    await asyncio.sleep(WRITE_S / 2)
    assert (await service.call(read)).saved[0] == {"k": 1}  # as a client's retry would
    await first
    assert service.database.writes == [["k"]]


@pytest.mark.parametrize("layers", [0, 1])
async def test_the_writes_to_a_hot_key_share_saves_and_wait_only_once(service, layers):
    async def count(request: Request):
        await add(request)
        return request.state.shard_state["count"]

    async def call_after(delay_s):
        await asyncio.sleep(delay_s)
        return await service.call(count, layers=layers)

    for reply in await asyncio.gather(*(call_after(n / 50) for n in range(50))):
        assert reply.saved[0]["k"] >= int(reply.body)
        assert reply.took_s < 2.1 * WRITE_S
    assert len(service.database.writes) <= 7


@pytest.mark.parametrize("layers", [0, 1])
@pytest.mark.parametrize("chunks", [[], ["a", "b"]])
async def test_a_stream_waits_before_its_start_and_its_end(service, chunks, layers):
    reply = await service.call(streaming(chunks), layers=layers)
    assert (reply.saved[0]["k"] >= 1, reply.saved[-1]) == (True, {"k": len(chunks) + 2})
    assert len(service.database.writes) <= 2


async def test_a_stream_of_a_stated_length_ends_with_its_last_byte(service):
    reply = await service.call(streaming(["a", "b", "c"], {"content-length": "3"}))
    assert [saved["k"] for saved in reply.saved[:4]] == [2, 2, 2, 4]


async def test_a_stream_whose_last_save_fails_is_broken_off(service):
    reply = await service.call(streaming(["a"], None, lambda: service.database.edited.add("k")))
    assert (reply.status, reply.is_complete, reply.error is None) == (200, False, False)


@pytest.mark.parametrize("layers", [0, 1])
@pytest.mark.parametrize(
    ("fault", "status", "text"),
    [
        ("outage", 503, b"may still be saved"),
        ("edit", 503, b"changed, deleted or moved"),
        ("unsavable", 500, None),
        ("assignment", 500, None),
    ],
)
async def test_a_failed_save_fails_the_request(service, fault, status, text, layers):
    mails = []

    async def mail():
        mails.append("confirmed")

    async def handler(request: Request, tasks: BackgroundTasks):
        await add(request)
        tasks.add_task(mail)
        service.database.is_down = fault == "outage"
        if fault == "edit":
            service.database.edited.add("k")
        elif fault == "unsavable":
            request.state.shard_state["lock"] = threading.Lock()
        elif fault == "assignment":
            request.state.shard_state = {"count": 7}

    inner = FastAPI()
    inner.post("/")(handler)
    for _ in range(layers):
        inner.middleware("http")(lambda request, call_next: call_next(request))
    reply = await service.call_app(inner)
    if status == 500:  # the layers outside the middleware send it
        assert (reply.status, isinstance(reply.error, ValueError | TypeError)) == (None, True)
    else:
        assert (reply.status, reply.error, text in reply.body) == (status, None, True)
        assert b"retry-after" not in reply.headers
    assert layers or not mails  # Starlette's layer lets the application run ahead
    service.database.is_down = False
    await asyncio.sleep(1)
    assert (await service.call(add)).status == 200


async def test_an_adapter_whose_sending_task_has_failed_does_not_hang(service):
    async def app(scope, _receive, send):
        async def respond():
            await send({"type": "http.response.start", "status": 200, "headers": []})

        scope["state"]["shard_state"]["count"] += 1
        await asyncio.wait({task := asyncio.create_task(respond())})
        assert task.exception()
        await asyncio.Event().wait()

    service.database.is_down = True
    async with asyncio.timeout(20):
        reply = await service.call_app(app)
    assert (reply.status, reply.error) == (503, None)


async def test_background_tasks_do_not_delay_a_response(service):
    async def slow(request):
        await asyncio.sleep(5)
        await add(request)

    async def handler(request: Request, tasks: BackgroundTasks):
        await add(request)
        tasks.add_task(slow, request)

    first = asyncio.create_task(service.call(handler))
    await asyncio.sleep(1.5 * WRITE_S)
    replies = [await service.call(add), await first]
    assert [reply.took_s for reply in replies] == pytest.approx([WRITE_S] * 2, abs=0.01)
    await service.cluster.until(lambda: service.database.counts() == {"k": 3})


async def test_a_save_has_all_of_another_writes_changes_or_none(service):
    async def add_twice(request: Request):
        await add(request)
        await asyncio.sleep(0.05)
        await add(request)

    _, reply = await asyncio.gather(service.call(add_twice), service.call(add))
    assert (reply.saved[0], service.database.writes) == ({"k": 3}, [["k"]])


@pytest.mark.parametrize(
    ("method", "fields"), [("GET", {}), ("POST", {RECORD: RequestRecord(is_declared_poll=True)})]
)
async def test_reads_and_polls_do_not_delay_a_write(service, method, fields):
    async def wait():
        await asyncio.sleep(3)

    _, reply = await asyncio.gather(service.call(wait, method, **fields), service.call(add))
    assert reply.took_s == pytest.approx(WRITE_S, abs=0.01)


async def test_a_write_waits_while_another_request_repairs_the_value(service):
    async def keep_lock(request: Request):
        request.state.shard_state["lock"] = threading.Lock()
        await asyncio.sleep(0.3)
        del request.state.shard_state["lock"]

    _, reply = await asyncio.gather(service.call(keep_lock, "GET"), service.call(add))
    assert (reply.status, reply.saved[0]) == (200, {"k": 1})


@pytest.mark.parametrize("deletes", [False, True])
async def test_a_handler_may_save_or_delete_by_itself(service, deletes):
    async def handler(request: Request):
        await add(request)
        await (request.state.stored.delete if deletes else request.state.stored.save)()

    reply = await service.call(handler)
    assert (reply.status, reply.saved[0]) == (200, {} if deletes else {"k": 1})
    assert reply.took_s == pytest.approx(WRITE_S, abs=0.01)


@pytest.mark.parametrize("has_generator", [False, True])
@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_response_waits_for_the_keys_of_its_blocks(has_generator, is_edited):
    async def handler(request: Request):
        for key in ("k/cart", "k/orders"):
            async with service.store.use(request.state.shard, key) as counter:
                counter.value["count"] += 1
        await asyncio.sleep(2 * is_edited)  # the change is discarded before the response

    async with service_of(has_generator=has_generator) as service:
        service.database.edited |= {"k/cart"} if is_edited else set()
        reply = await service.call(handler)
    saved = {"k/orders": 1} if is_edited else {"k/cart": 1, "k/orders": 1}
    assert (reply.status, reply.saved[0]) == (503 if is_edited else 200, saved)


async def test_a_handler_may_retry_a_block_after_a_conflict(service):
    async def handler(request: Request):
        for _ in range(2):
            with contextlib.suppress(FencedOut):
                async with service.store.use(request.state.shard, "k/cart") as counter:
                    counter.value["count"] += 1
                    await counter.save()

    service.database.edited.add("k/cart")
    reply = await service.call(handler)
    assert (reply.status, reply.saved[0]) == (200, {"k/cart": 1})


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize("method", ["POST", "GET"])
async def test_responses_that_wait_for_the_database_leave_their_slots(service, method, is_stream):
    await service.call(read, "GET", "other")
    shards, handler = service.shards, streaming(["a"]) if is_stream else add
    shards.slots, service.database.is_down = Slots(2, 25, shards.turn_queue, shards.counts), True
    writes = asyncio.gather(service.call(add), *(service.call(handler, method) for _ in range(20)))
    await asyncio.sleep(1.1)
    assert (await service.call(read, "GET", "other")).took_s < 0.01
    assert {reply.status for reply in await writes} == {503}


async def test_with_show_unsaved_reads_go_on_in_an_outage_unless_they_change_the_key():
    async with service_of(show_unsaved=True) as service:
        service.database.is_down = True
        assert (await service.call(add)).status == 503
        await asyncio.sleep(20)
        refused = await service.call(add)
        assert (refused.status, refused.took_s < 0.01) == (503, True)
        assert (await service.call(read, "GET")).body == b'{"count":1}'
        assert (await service.call(add, "GET")).status == 200
        await asyncio.sleep(12)
        assert (await service.call(read, "GET")).status == 503


@pytest.mark.heavy
@pytest.mark.parametrize("is_poll", [False, True])
@pytest.mark.parametrize("event", ["drain", "exit"])
async def test_a_stop_lets_a_response_wait_for_its_save(service, event, is_poll):
    service.database.delay_s = 6
    async with new_executor(service.cluster, "b", forever):
        request = asyncio.create_task(
            service.call(add, **({RECORD: RequestRecord(is_declared_poll=True)} if is_poll else {}))
        )
        await asyncio.sleep(0.01)
        if event == "drain":
            await service.cluster.operator().drain_executor("test", "a", reason="test")
        else:
            await service.executor.leave()
        reply = await request
        await service.cluster.until(lambda: not service.shards.running())
    assert (reply.status, reply.saved[0]) == (200, {"k": 1})


@pytest.mark.long
@pytest.mark.parametrize("write_s", [0.02, 0.6, 1.5])
async def test_writes_that_wait_for_slow_saves_do_not_keep_a_new_worker_empty(write_s):
    """The saves of a worker queue up, so adding one is the remedy."""
    database, statuses, workers = Database(), [], []
    database.delay_s = write_s

    async def start(name):
        store = Stored(database.load, database.save, concurrency=8)
        shards = LocalShards(keys := StoredKeys(store, str, 6, ()), 1, LoadRecorder())
        await stack.enter_async_context(keys.watching())
        executor = Executor(cluster.endpoints, namespace="test", name=name, finish_timeout_s=300)
        participant = Participant()
        participant.move_wait_s = keys.move_wait_s
        executor._components.runner.participants.add(participant)
        executor.shard(shards.run_shard)
        workers.append((await stack.enter_async_context(executor), shards))

    async def app(scope, receive, send):
        scope["state"]["shard_state"]["count"] += 1
        await Response()(scope, receive, send)

    async def record(message):
        statuses.extend([message["status"]] if "status" in message else [])

    async def write(key):
        scope = {
            "type": "http",
            "method": "POST",
            "path": "/",
            "headers": [],
            RECORD: RequestRecord(stored_key=key),
        }
        while True:
            for executor, shards in workers:
                shard = executor.owned(shard_for(key, 6))
                if shard is not None and await shards.admit(shard, scope):
                    return await shards.serve(shard, app, scope, None, record)
            await asyncio.sleep(0.1)

    cluster = LocalCluster(shard_count=6, policy={"balancer": {"mode": "on"}})
    async with cluster, contextlib.AsyncExitStack() as stack:
        await start("a")
        async with asyncio.TaskGroup() as writes:
            for number in range(1500):
                writes.create_task(write(f"k{number % 18}"))
                await asyncio.sleep(0.1)
                if number == 200:
                    await start("b")
            assert len(workers[1][1].running()) >= 2
    assert (set(statuses), sum(database.counts().values())) == ({200}, 1500)


@pytest.mark.parametrize("is_edited", [False, True])
async def test_litestar_passes_on_the_wait_and_its_failure(service, is_edited):
    @litestar.post("/")
    async def count(request: litestar.Request) -> str:
        request.state.shard_state["count"] += 1
        return "ok"

    service.database.edited |= {"k"} if is_edited else set()
    reply = await service.call_app(litestar.Litestar([count], logging_config=None))
    expected = (503, {}) if is_edited else (201, {"k": 1})
    assert (reply.status, reply.saved[0], reply.error) == (*expected, None)


@pytest.mark.parametrize("write_s", [WRITE_S, 1.5])
async def test_a_save_does_not_restart_the_idle_time_of_its_shard(write_s):
    async with service_of(respond_before_save=True) as service:
        service.database.delay_s = write_s
        await service.call(add)
        await asyncio.sleep(4)
        assert service.database.counts() == {"k": 1}
        assert service.executor.owned("0").activity.idle_s == pytest.approx(4, abs=0.01)


@pytest.mark.parametrize("asks_again", [False, True])
async def test_a_shard_is_not_idle_while_a_task_keeps_changing_its_value(service, asks_again):
    async def count(stored, value):
        while True:
            await asyncio.sleep(0.1)
            (stored.value if asks_again else value)["count"] += 1

    async def handler(request: Request):
        tasks.append(asyncio.create_task(count(request.state.stored, request.state.shard_state)))

    tasks = []
    await service.call(handler)
    await asyncio.sleep(10)
    assert service.executor.owned("0").activity.idle_s < 1.5
    tasks[0].cancel()
