"""How a stop ends WebSockets. The handlers run in a real executor, in virtual time."""

import asyncio
import contextlib
import functools
import itertools
import math
import re
import time
from pathlib import Path

import pytest
from starlette.websockets import WebSocket, WebSocketDisconnect

from shard_coordinator import LeaseLost
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.serving import open_requests
from shard_coordinator.asgi.sockets.clean_ups import CleanUps
from tests.asgi.rooms import Client, open_rooms
from tests.client.executor.runs.run_kinds import forever, interruptions


async def subscribe(socket):
    await socket.receive_text()
    await forever(socket)


@pytest.mark.parametrize("event", ["balance", "restart", "drain", "park", "exit"])
async def test_a_busy_room_answers_its_messages_and_begins_no_others(event):
    async with open_rooms() as rooms:
        clients = [rooms.talk(rooms.echo, seconds, 0.02) for seconds in ("3", "8")]
        assert await rooms.stop(event) < 9
        assert [client.received for client in clients] == [["3", 1012], ["8", 1012]]
        assert rooms.log == [1012, 1012, "saved"]


@pytest.mark.parametrize("is_idle", [True, False])
async def test_a_room_with_quick_messages_stops_at_once(is_idle):
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo) if is_idle else rooms.talk(rooms.echo, "0.01")
        await asyncio.sleep(1)
        assert await rooms.stop() < 0.04
        assert rooms.log == [1012, "saved"]


async def test_queued_messages_let_other_tasks_run():
    log = []

    async def compute(socket):
        async for text in socket.iter_text():
            log.append(text)
            asyncio.get_running_loop().call_soon(log.append, "loop iterated")
            time.sleep(0.025)  # noqa: ASYNC251 - it holds the loop

    async with open_rooms() as rooms:
        rooms.connect(compute, "1", "2", "3")
        await rooms.stop()
    assert log == ["1", "loop iterated", "2", "loop iterated", "3", "loop iterated"]


async def test_a_client_that_does_not_read_delays_the_stop_only_briefly(monkeypatch):
    async def deliver(_client, message):
        if message["type"] == "websocket.send":
            await asyncio.Event().wait()

    monkeypatch.setattr(Client, "_deliver", deliver)
    async with open_rooms() as rooms:
        for seconds in ("0", "0.1"):  # its send blocks before and after the stop begins
            rooms.connect(rooms.echo, seconds)
        assert await rooms.stop() < 1
        assert rooms.log == [1006, 1006, "saved"]


async def test_slow_rooms_finish_their_messages_together_at_an_exit():
    async with open_rooms(40, max_concurrent_callbacks=2) as rooms:
        for key in range(40):
            rooms.connect(rooms.echo, *["3"] * 50, key=str(key))
        assert await rooms.stop("exit") < 12
        assert (rooms.log.count(1012), rooms.log.count("saved")) == (40, 40)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("age_s", "finish_s", "wait_s"), [(0, 300, 8.25), (5, 300, 3.25), (20, 300, 0), (0, 2, 2)]
)
async def test_a_handler_that_only_sends_has_limited_time(age_s, finish_s, wait_s):
    async def feed(socket):
        await socket.receive_text()
        while True:
            await socket.send_text("news")
            await asyncio.sleep(0.1)

    async with open_rooms(finish_timeout_s=finish_s) as rooms:
        client = rooms.connect(feed, "subscribe")
        await asyncio.sleep(age_s)
        assert await rooms.stop() == pytest.approx(wait_s, abs=0.25)
        assert (client.received[-1], rooms.shards.counts.errors) == (1012, {})


async def test_the_manuals_subscription_delays_nothing(caplog):
    async def send_news(socket, topic):
        await socket.send_text(topic)
        await forever(socket)

    manual = (Path(__file__).parents[3] / "docs/web/web.md").read_text()
    names = {"asyncio": asyncio, "WebSocket": WebSocket, "send_news": send_news}
    source = re.search(r"(?s)async def subscribe.*?(?=```)", manual)[0]
    exec(source.replace("await socket.accept()", ""), names)  # noqa: S102 - the manual
    async with open_rooms() as rooms:
        client = rooms.connect(names["subscribe"], "sports")
        assert await rooms.stop() < 0.04
        assert client.received == ["sports", 1012]
    assert "interrupted" not in caplog.text


async def test_a_cancelled_message_or_clean_up_is_logged_and_counted(caplog):
    async def ignore_disconnect(socket):
        await rooms.echo(socket)
        await forever(socket)

    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, "60")
        rooms.connect(ignore_disconnect, "1")
        rooms.connect(forever)
        assert await rooms.stop() < 9.5
        await asyncio.sleep(5)
        assert [client.received for client in rooms.clients] == [[1012], ["1", 1012], [1012]]
        assert (rooms.shards.counts.errors, interruptions(rooms.cluster)) == ({"interrupted": 1}, 2)
    assert caplog.text.count("websocket_clean_up_cancelled") == 1
    assert caplog.text.count("request_interrupted_by_shard_stop") == 1


@pytest.mark.parametrize(("messages_s", "exit_s"), [(5, 5.5), (math.inf, 9.3)])
async def test_subscribers_leave_an_exit_time_to_save_and_log_one_line(caplog, messages_s, exit_s):
    async with open_rooms(24, max_concurrent_callbacks=2) as rooms:
        for key in map(str, range(24)):
            rooms.connect(forever, key=key)
            rooms.connect(subscribe, "news", key=key)
            rooms.connect(rooms.echo, key=key)
        rooms.executor._components.runner.waits.end_messages_at(lease_now_s() + messages_s)
        assert await rooms.stop("exit") < exit_s
        assert (rooms.log.count("saved"), rooms.log.count(1012)) == (24, 24)
    assert caplog.text.count("request_interrupted_by_shard_stop") == 1


async def test_a_slow_room_does_not_wait_for_its_turn_to_hold_messages_at_an_exit():
    async with open_rooms(6, max_concurrent_callbacks=1) as rooms:
        for key in "01234":
            rooms.connect(forever, key=key)  # each takes a turn of a second
        client = rooms.connect(rooms.echo, "2", "8", key="5")
        assert await rooms.stop("exit") < 7
        assert client.received == ["2", 1012]


@pytest.mark.parametrize("request_s", [0.8, 3])
async def test_requests_beside_a_subscriber_leave_an_exit_time_to_save(request_s):
    async with open_rooms() as rooms:
        rooms.connect(subscribe, "news")
        later = asyncio.get_running_loop().call_later
        later(2, rooms.send_requests, 0.1, lambda: asyncio.sleep(request_s))
        rooms.executor._components.runner.waits.end_messages_at(lease_now_s() + 8.25)
        assert await rooms.stop("exit") < 8.7


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("event", "request_s"),
    [("balance", 0.15), ("exit", 0.01), ("drain", 0.01), ("drain", 0.5), ("drain", 2)],
)
async def test_requests_do_not_wait_for_a_message(event, request_s):
    async with open_rooms() as rooms:
        client = rooms.talk(rooms.echo, "8", 0.02)
        rooms.send_requests(0.1, lambda: asyncio.sleep(request_s))
        await rooms.stop(event)
        assert client.received == ["8", 1012]
        assert rooms.longest_pause_s < request_s + 0.4


async def test_a_long_request_ends_the_hold():
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, "2")
        client, later = rooms.connect(rooms.echo), asyncio.get_running_loop().call_later
        later(1, client.send, "0")
        later(1, rooms.send_requests, 1000, lambda: asyncio.sleep(30))
        later(8, lambda: rooms.log.extend(client.received))
        await rooms.stop()
        assert rooms.log == ["0", 1012, 1012, "saved"]


@pytest.mark.heavy
@pytest.mark.parametrize(("answer_s", "every_s"), [(0, 0.7), (0.5, 0.2), (1.5, 0.7)])
async def test_a_room_moves_although_its_requests_wait_for_messages(answer_s, every_s):
    async def ask_device():
        """A request that waits until a socket has answered a message, or has closed."""
        device = next(devices)
        expected = len(device.received) + 1
        device.send(str(answer_s))
        while len(device.received) < expected and not device.task.done():  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async with open_rooms() as rooms:
        rooms.talk(rooms.echo, "3")
        devices = itertools.cycle([rooms.connect(rooms.echo) for _ in range(10)])
        rooms.send_requests(every_s, ask_device)
        await asyncio.sleep(5)  # so that the stop begins in steady traffic
        assert await rooms.stop() < 30
        assert not rooms.shards.counts.errors


async def test_uploads_lose_nothing_beside_a_slow_message_and_do_not_prolong_the_stop():
    sent, stored = [], []

    async def collect(socket):
        await socket.send_text(await socket.receive_text())
        async for text in socket.iter_text():
            await asyncio.sleep(0.03)
            stored.append(text)

    def upload(client):
        if 1012 not in client.received:
            sent.append(str(len(sent)))
            for _ in range(2):
                client.send(sent[-1])

    async with open_rooms() as rooms:
        for _ in range(7):
            rooms.repeat(0.07, functools.partial(upload, rooms.connect(collect, "hello")))
            await asyncio.sleep(0.08)
        rooms.connect(rooms.echo, "3")
        assert await rooms.stop() < 3.5
        assert sorted(stored) == sorted(sent * 2)


@pytest.mark.parametrize("kind", ["flushes", "gets news", "begins late", "is rare"])
async def test_an_irregular_upload_loses_nothing_beside_a_subscriber(kind):
    sent, stored = [], []

    async def send_news(socket):
        with contextlib.suppress(WebSocketDisconnect):
            while kind == "gets news":
                await socket.send_text(await asyncio.sleep(0.113, "news"))

    async def collect(socket):
        rooms.tasks.append(asyncio.create_task(send_news(socket)))
        async for text in socket.iter_text():
            stored.append(text)
            if kind == "flushes" and len(stored) % 50 == 0:
                await asyncio.sleep(0.7)

    def upload():
        if 1012 not in client.received:
            sent.append(str(len(sent)))
            client.send(sent[-1])

    async with open_rooms() as rooms:
        client, later = rooms.connect(collect), asyncio.get_running_loop().call_later
        later(4 * (kind == "begins late"), rooms.repeat, 2 if kind == "is rare" else 0.05, upload)
        await asyncio.sleep(3)
        rooms.connect(subscribe, "news")
        await rooms.stop()
        assert stored == sent != []


async def test_a_slow_message_of_an_upload_finishes():
    async def collect(socket):
        async for text in socket.iter_text():
            rooms.log.append(await asyncio.sleep(float(text), text))

    async with open_rooms() as rooms:
        client = rooms.connect(collect, *"000")
        rooms.connect(subscribe, "news")
        asyncio.get_running_loop().call_later(7, client.send, "5")
        await rooms.stop()
        assert rooms.log == [*"0005", "saved"]


@pytest.mark.parametrize(
    ("is_exiting", "code", "notices"),
    [(True, 1012, []), (True, 1000, ["left"]), (False, 1012, ["left"])],
)
async def test_nobody_is_told_of_members_that_the_exiting_server_closes(is_exiting, code, notices):
    members = []

    async def chat(socket):
        members.append(socket)
        assert (await socket.receive())["code"] in {code, 1012}
        await members[1].send_text("left")

    async with open_rooms() as rooms:
        rooms.is_exiting = is_exiting
        local, forwarded = rooms.connect(chat), rooms.connect(chat)
        await asyncio.sleep(1)
        local._unread.put_nowait({"type": "websocket.disconnect", "code": code})
        await rooms.stop()
        assert forwarded.received == [*notices, 1012]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("size", "must_save", "all_end"),
    [(700, False, True), (800, False, False), (200, True, True), (400, True, False)],
)
async def test_only_a_large_rooms_clean_ups_are_cut_short(caplog, size, must_save, all_end):
    large, small = [], []

    async def chat(members, socket):
        members.append(socket)
        await socket.receive()
        members.remove(socket)
        for member in members:
            with contextlib.suppress(Exception):
                await member.send_text("left")
        rooms.log.append("large" if members is large else "small")

    async with open_rooms() as rooms:
        for members in [large] * size + [small] * 5:
            rooms.connect(functools.partial(chat, members))
        if must_save:
            rooms.is_exiting = True
            rooms.shards.stop_waiting_for_endless_requests(math.inf)
        assert await rooms.stop() < 0.04
        assert (large, rooms.log.count("small")) == ([], 5)
        assert (rooms.log.count("large") == size) == all_end
        await asyncio.sleep(5)
        assert interruptions(rooms.cluster) == size - rooms.log.count("large")
        assert not rooms.shards.counts.errors  # which would raise an alert
    assert caplog.text.count("websocket_clean_up_cancelled") == (not all_end)


async def test_a_handlers_second_begins_with_its_turn(monkeypatch):
    monkeypatch.setattr(CleanUps, "wait_for_turn", lambda *_, **__: asyncio.sleep(3))
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo)
        await rooms.stop()
        assert rooms.log == [1012, "saved"]


async def test_other_tasks_run_between_the_clean_ups_of_a_large_room():
    async def handle(socket):
        await socket.receive()
        rooms.log.append("left")
        asyncio.get_running_loop().call_soon(rooms.log.append, "other task")

    async with open_rooms() as rooms:
        for _ in range(300):
            rooms.connect(handle)
        await rooms.stop()
        assert (rooms.log.index("other task"), rooms.log.count("left")) == (10, 300)


@pytest.mark.parametrize("earlier", [[], ["0"], ["2"] * 2, ["ping"] * 3 + ["0"] * 2])
async def test_only_quick_sockets_begin_a_message_beside_a_slow_one(earlier):
    async def handle(socket):
        async for text in socket.iter_text():
            rooms.log.append(text)
            await (socket.send_text("pong") if text == "ping" else asyncio.sleep(float(text)))

    async with open_rooms() as rooms:
        client = rooms.connect(handle, *earlier)
        await asyncio.sleep(5)
        rooms.connect(rooms.echo, "8")
        asyncio.get_running_loop().call_later(7, client.send, "5")
        await rooms.stop()
        assert rooms.log == [*earlier, *["5"] * ("2" not in earlier), 1012, "saved"]
        assert not rooms.shards.counts.errors


async def test_messages_without_responses_are_handled_if_they_have_arrived():
    async def collect(socket):
        async for text in socket.iter_text():
            await asyncio.sleep(0.1)
            rooms.log.append(text)

    async with open_rooms() as rooms:
        rooms.connect(collect, *"abc")
        await rooms.stop()
        assert rooms.log == [*"abc", "saved"]


@pytest.mark.parametrize("is_sticky", [False, True])
async def test_a_writer_task_sends_the_last_response_and_the_close_asks_to_reconnect(is_sticky):
    responses = asyncio.Queue()

    async def write(socket):
        while True:
            await socket.send_text(await asyncio.sleep(0.003, await responses.get()))

    async def read(socket):
        writer = asyncio.create_task(write(socket))
        async for text in socket.iter_text():
            await asyncio.sleep(3)
            responses.put_nowait(text)
        writer.cancel()
        await socket.close()

    async with open_rooms() as rooms:
        if is_sticky:
            sessions = open_requests.OpenRequests(None, RequestCounts())
            client = Client(sessions.serve, read, "a")
            await asyncio.sleep(2.001)  # so that a check follows the message at once
            await asyncio.gather(sessions.finish(math.inf), client.task)
        else:
            client = rooms.connect(read, "a")
            await rooms.stop()
        assert client.received == ["a", 1012]


@pytest.mark.parametrize(("message_s", "clean_up_s"), [(0.003, 0), (3, 0.1), (3, 0.5)])
async def test_members_get_the_last_broadcast_and_no_notice(message_s, clean_up_s):
    members = []

    async def broadcast(text):
        for member in members:
            await member.send_text(text)
        rooms.log.append(text)

    async def chat(socket):
        members.append(socket)
        async for text in socket.iter_text():
            await asyncio.sleep(message_s)
            await broadcast(text)
        await asyncio.sleep(clean_up_s)
        members.remove(socket)
        await broadcast("left")

    async with open_rooms() as rooms:
        for texts in ([], [], ["hello"]):
            rooms.connect(chat, *texts)
        await rooms.stop()
        assert rooms.log == ["hello", "left", "left", "left", "saved"]
        assert [client.received for client in rooms.clients] == [["hello", 1012]] * 3


async def test_a_client_that_leaves_behind_a_held_message_cuts_no_broadcast():
    members = []

    async def chat(socket):
        members.append(socket)
        async for text in socket.iter_text():
            await asyncio.sleep(3)
            for member in members:
                await member.send_text(text)

    def leave():
        leaver.send("bye")
        leaver.has_left = True

    async with open_rooms() as rooms:
        leaver = rooms.connect(chat, "a slow socket is held")
        await asyncio.sleep(4)
        client = rooms.connect(chat, "hello")
        asyncio.get_running_loop().call_later(1, leave)
        await rooms.stop()
        assert client.received == ["hello", 1012]


async def test_a_last_message_may_begin_long_work_during_which_the_room_serves():
    async def export(socket):
        async for text in socket.iter_text():
            await asyncio.sleep(1)
            for seconds in (1, 20):
                with socket.state.shard.in_use():
                    await asyncio.sleep(seconds)
                    rooms.log.append("serves" if rooms.executor.owned("0") else "paused")
            await socket.send_text(text)

    async with open_rooms() as rooms:
        client = rooms.connect(export, "a", "b")
        await rooms.stop()
        assert (client.received, rooms.log) == (["a", "b", 1012], [*["serves"] * 4, "saved"])


async def test_a_message_finishes_beside_work_that_is_out_of_time():
    async def endless(socket):
        with contextlib.suppress(LeaseLost), socket.state.shard.in_use():
            await forever(socket)

    async with open_rooms(finish_timeout_s=10) as rooms:
        rooms.connect(endless)
        client = rooms.connect(rooms.echo, *["3"] * 50)
        await rooms.stop()
        assert client.received == [*["3"] * 4, 1012]


async def test_held_messages_and_new_sockets_wait_until_the_move_is_withdrawn():
    async def poll(socket):
        while True:
            with contextlib.suppress(TimeoutError):
                text = await asyncio.wait_for(socket.receive_text(), 0.1)
                await (asyncio.sleep(1) if text == "slow" else socket.send_text(text))

    async def admits():
        return [await rooms.shards.admit(shard, {"type": kind}) for kind in ("http", "websocket")]

    async with open_rooms() as rooms:
        shard, operator = rooms.executor.owned("0"), rooms.cluster.operator()
        held = rooms.connect(poll, "slow")
        await asyncio.sleep(2)
        slow = rooms.connect(rooms.echo, "8", "1")
        await operator.drain_executor("test", "a", reason="test")
        await rooms.cluster.until(lambda: shard.is_wanted_elsewhere)
        for text in "ab":
            held.send(await asyncio.sleep(0.53, text))
        await asyncio.sleep(0.5)
        assert (held.received, await admits()) == ([], [True, False])
        await operator.undrain_executor("test", "a")
        await asyncio.sleep(30)
        held.send("c")
        await asyncio.sleep(1)
        assert (slow.received, held.received) == (["8", "1"], [*"abc"])
        assert (rooms.log, await admits()) == ([], [True, True])


async def test_a_sticky_sessions_message_finishes_at_an_exit():
    async with open_rooms() as rooms:
        sessions = open_requests.OpenRequests(None, RequestCounts())
        client = Client(sessions.serve, rooms.echo, ["3", "3"])
        idle = Client(sessions.serve, rooms.echo, [])
        await asyncio.sleep(1)
        asyncio.get_running_loop().call_later(0.5, rooms.log.append, "soon")
        await sessions.finish(math.inf)
        await asyncio.gather(client.task, idle.task)
        assert (client.received, rooms.log) == (["3", 1012], [1012, "soon", 1012])
