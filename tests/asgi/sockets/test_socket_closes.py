"""What a stop does with further messages, and with sends after a close, in virtual time."""

import asyncio
import contextlib
import functools

import pytest
from channels import consumer
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.layers import InMemoryChannelLayer
from starlette.websockets import WebSocketDisconnect

from shard_coordinator.asgi.sockets import clean_ups
from tests.asgi.rooms import Client, Rooms, open_rooms


def later(delay_s, *call):
    asyncio.get_running_loop().call_later(delay_s, *call)


class Caller:
    """Sends frames while its socket is open, gets a response to each, and never resends."""

    def __init__(self, rooms, every_s=0.02):
        self.sent = self.handled = 0
        self.client = rooms.connect(self.handle)
        rooms.repeat(every_s, self.send)

    def send(self):
        if 1012 not in self.client.received:
            self.sent += 1
            self.client.send("frame")

    async def handle(self, socket):
        async for frame in socket.iter_text():
            await socket.send_text(await asyncio.sleep(0.003, frame))
            self.handled += 1


@pytest.fixture
def layer(monkeypatch):
    """Let consumers run without Django's settings, and without its thread for the database."""
    layer = InMemoryChannelLayer()
    monkeypatch.setattr(consumer, "get_channel_layer", lambda _: layer)
    monkeypatch.setattr(consumer, "aclose_old_connections", lambda: asyncio.sleep(0))
    return layer


@pytest.fixture
def _slow_turns(monkeypatch):
    """Give handlers their disconnect some time after the close, as in a large room."""
    monkeypatch.setattr(clean_ups.CleanUps, "wait_for_turn", lambda *_, **__: asyncio.sleep(0.3))


async def say_goodbye(members, log, socket):
    members.append(socket)
    await socket.receive()
    await asyncio.sleep(0.1)
    members.remove(socket)
    for member in list(members):
        await member.send_text("left")
    log.append("left")


async def close_early_and_withdraw(rooms):
    operator, shard = rooms.cluster.operator(), rooms.executor.owned("0")
    first = rooms.connect(rooms.echo, "3")
    late = rooms.connect(rooms.echo)
    await operator.drain_executor("test", "a", reason="test")
    await rooms.cluster.until(lambda: shard.activity.holds_messages)
    late.send(await asyncio.sleep(0.1, "8"))
    await rooms.cluster.until(lambda: 1012 in first.received)
    await operator.undrain_executor("test", "a")
    await asyncio.sleep(20)
    assert (late.received, rooms.executor.owned("0")) == (["8"], shard)


@pytest.mark.parametrize("in_new_tasks", [False, True])  # as a consumer in a thread sends
@pytest.mark.parametrize("pause_s", [0, 0.2])
@pytest.mark.usefixtures("_slow_turns")
async def test_a_consumer_that_forwards_events_gets_its_disconnect(layer, pause_s, in_new_tasks):
    class Member(AsyncWebsocketConsumer):
        groups = ("room",)

        async def news(self, _event):
            for part in "abc":
                await (asyncio.create_task(self.send(part)) if in_new_tasks else self.send(part))
                await asyncio.sleep(pause_s)

        async def disconnect(self, code):
            rooms.log.append(code)

    async with open_rooms() as rooms:
        client = rooms.connect(Member)
        later(0.1, asyncio.create_task, layer.group_send("room", {"type": "news"}))
        await rooms.stop()
        assert (rooms.log, client.received) == ([1012, "saved"], [1012])


async def test_other_consumers_clean_ups_do_not_use_up_a_consumers_time(layer, virtual_time):
    forwarded = []

    class Member(AsyncWebsocketConsumer):
        groups = ("room",)

        async def goodbye(self, _event):
            forwarded.append(self.channel_name)
            await self.send("left")

        async def disconnect(self, code):
            virtual_time.skip(0.04)  # the CPU time for a large room
            await layer.group_send("room", {"type": "goodbye"})
            rooms.log.append(code)

    async with open_rooms() as rooms:
        for _ in range(80):
            rooms.connect(Member)
        await asyncio.sleep(1)
        await rooms.stop()
        assert rooms.log == [*[1012] * 80, "saved"]
        assert len(forwarded) == len(set(forwarded)) > 0


async def test_a_consumer_that_sends_for_ever_ends_after_a_withdrawn_move(layer):
    class Feed(AsyncWebsocketConsumer):
        groups = ("room",)

        async def news(self, _event):
            while True:
                await self.send(await asyncio.sleep(0.1, "news"))

    async with open_rooms() as rooms:
        client = rooms.connect(Feed)
        await layer.group_send("room", await asyncio.sleep(1, {"type": "news"}))
        await close_early_and_withdraw(rooms)
        assert client.task.done()


@pytest.mark.parametrize("starter", ["application", "member"])
@pytest.mark.usefixtures("_slow_turns")
async def test_a_ticker_gets_no_error_and_cuts_no_clean_up(starter):
    members = []

    async def tick():
        while True:
            for member in members:
                await member.send_text("tick")
            await asyncio.sleep(0.02)

    async def join(socket):
        if not rooms.tasks:
            rooms.tasks.append(asyncio.create_task(tick()))
        await say_goodbye(members, rooms.log, socket)

    async with open_rooms() as rooms:
        if starter == "application":
            rooms.tasks.append(asyncio.create_task(tick()))
        for _ in range(5):
            rooms.connect(join)
        await asyncio.sleep(1)
        await rooms.stop()
        assert rooms.log == [*["left"] * 5, "saved"]
        await asyncio.sleep(1)  # an error would wait for the stop code
        assert not rooms.tasks[0].done()


@pytest.mark.parametrize("writer", ["handler", "task", "cancelled task"])
@pytest.mark.usefixtures("_slow_turns")
async def test_a_writer_fails_after_the_disconnect_and_takes_nothing_for_delivered(writer):
    delivered = []

    async def write(socket):
        await asyncio.sleep(1.1 * (writer == "cancelled task"))  # its first send follows the close
        try:
            while True:
                await socket.send_text(await asyncio.sleep(0.01, "mail"))
                delivered.append("mail")
        finally:
            rooms.log.append("writer ended")

    async def read(socket):
        rooms.log.append((await socket.receive())["code"])

    async def handle(socket):
        own, other = (write, read) if writer == "handler" else (read, write)
        task = asyncio.create_task(other(socket))
        await own(socket)
        if writer == "cancelled task":
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    async with open_rooms() as rooms:
        client = rooms.connect(handle)
        await asyncio.sleep(1)
        assert await rooms.stop() < 0.5
        assert rooms.log == [1012, "writer ended", "saved"]
        assert client.received == [*delivered, 1012]


@pytest.mark.usefixtures("_slow_turns")
async def test_a_task_for_a_single_send_gets_no_error_before_the_disconnect():
    async def handle(socket):  # as pycrdt-websocket does
        async with asyncio.TaskGroup() as tasks:
            later(0.1, tasks.create_task, socket.send_text("update"))
            await socket.receive()
        rooms.log.append("left")

    async with open_rooms() as rooms:
        rooms.connect(handle)
        await rooms.stop()
        assert rooms.log == ["left", "saved"]


async def test_an_upload_that_outlasts_the_close_responds_without_an_error():
    async def handle(socket):
        async with asyncio.TaskGroup() as tasks:
            async for text in socket.iter_text():
                await asyncio.sleep(0.1)
                if 1012 in client.received:
                    await socket.send_text(text)
                    tasks.create_task(socket.send_text(text))
        rooms.log.append("left")

    async with open_rooms() as rooms:
        client = rooms.connect(handle, *"x" * 100)
        await rooms.stop()
        assert rooms.log == ["left", "saved"]


async def test_a_loop_of_dropped_sends_lets_the_handler_end():
    async def flood(socket):
        with contextlib.suppress(WebSocketDisconnect):
            for _ in range(10_000):
                await socket.send_text("chunk")
            rooms.log.append("blocked the event loop")

    async def handle(socket):
        await socket.receive()
        closed.set_result(socket)
        await asyncio.sleep(0)

    async with open_rooms() as rooms:
        closed = asyncio.Future()
        rooms.connect(handle)
        stop = asyncio.create_task(rooms.stop())
        await flood(await closed)
        await stop
        assert rooms.log == ["saved"]


@pytest.mark.parametrize("event", ["drain", "exit"])
@pytest.mark.parametrize("keep_alive_s", [0.3, 20])
async def test_an_outbox_keeps_its_items_if_the_handler_is_not_receiving(event, keep_alive_s):
    sends, removed = [], []

    async def deliver():
        with contextlib.suppress(OSError):
            await sends[0]({"type": "websocket.send", "text": "item"})
            removed.append("item")

    async def device(_scope, receive, send):  # Starlette would itself fail all sends after one
        await receive()
        await send({"type": "websocket.accept"})
        sends.append(send)
        try:
            while True:
                await asyncio.sleep(keep_alive_s)
                await send({"type": "websocket.send", "text": "keep-alive"})
        finally:
            await asyncio.sleep(0.2)

    async with open_rooms() as rooms:
        client = rooms.connect(type("Device", (), {"as_asgi": lambda: device}))
        await asyncio.sleep(0.02)
        rooms.repeat(0.02, lambda: rooms.tasks.append(asyncio.create_task(deliver())))
        await asyncio.sleep(1)
        await rooms.stop(event)
        assert client.received.count("item") == len(removed) > 0


@pytest.mark.parametrize("is_receiving", [True, False])
async def test_a_member_that_does_not_read_cuts_no_broadcast(is_receiving):
    members = []

    async def only_listen(socket):
        members.append(socket)
        try:
            await asyncio.Event().wait()
        finally:
            rooms.log.append("left")

    class Stuck(Client):
        async def _deliver(self, message):
            if message["type"] == "websocket.send":
                await asyncio.Event().wait()

    async def announce(socket):
        async for text in socket.iter_text():
            for member in (*members, socket):
                await member.send_text(text)

    async with open_rooms() as rooms:
        serve = functools.partial(rooms.shards.serve, rooms.executor.owned("0"))
        receive = functools.partial(say_goodbye, members, rooms.log)
        rooms.clients.append(Stuck(serve, receive if is_receiving else only_listen, []))
        client = rooms.connect(announce, "hello")
        await rooms.stop()
        assert (client.received, rooms.log) == (["hello", 1012], ["left", "saved"])


@pytest.mark.heavy
@pytest.mark.parametrize("request_s", [0, 0.15, 1.5])
@pytest.mark.parametrize("event", ["drain", "exit"])
async def test_calls_lose_only_the_frame_that_crosses_the_close(event, request_s):
    async with open_rooms() as rooms:
        callers = [Caller(rooms, every_s) for every_s in (0.02, 0.023, 0.7)]
        await asyncio.sleep(3)
        slow = rooms.connect(rooms.echo, "6")
        if request_s:
            later(3, rooms.send_requests, 0.1, lambda: asyncio.sleep(request_s))
        stop_s = await rooms.stop(event)
        assert slow.received == ["6", 1012]
        assert max(caller.sent - caller.handled for caller in callers) <= 1
        if event == "drain":
            assert callers[0].handled * 0.02 == pytest.approx(3 + stop_s, abs=0.1)
            assert stop_s < 6.3 + 2 * request_s
            assert rooms.longest_pause_s < request_s + 0.1


@pytest.mark.parametrize(("sent_at_s", "request_s"), [(1, 0), (3, 3), (3.9, 3)])
async def test_idle_sockets_close_while_a_served_message_is_slow(sent_at_s, request_s):
    async with open_rooms() as rooms:
        caller, late = Caller(rooms), rooms.connect(rooms.echo)
        rooms.connect(rooms.echo, "2")
        later(1, rooms.send_requests, 1000, lambda: asyncio.sleep(request_s))
        later(sent_at_s, late.send, "8")
        assert await rooms.stop() < sent_at_s + 8.1
        assert late.received == ["8", 1012]
        assert (caller.sent - caller.handled) * 0.02 <= 0.3


async def test_paused_requests_do_not_begin_during_the_last_served_message():
    async with open_rooms() as rooms:
        rooms.talk(rooms.echo, "0.19")
        rooms.connect(rooms.echo, "3")
        later(1, rooms.send_requests, 0.1, lambda: asyncio.sleep(1.5))
        assert await rooms.stop() < 6.5


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["drain", "exit"])
@pytest.mark.parametrize("shape", ["cancelled", "catches errors", "awaited", "cancelled late"])
async def test_a_generator_saves_although_its_task_broadcasts_to_listeners(
    monkeypatch, event, shape
):
    viewers, game = set(), {"is_over": False}

    async def play():
        while not game["is_over"]:
            await asyncio.sleep(0.05)
            for viewer in list(viewers):
                with contextlib.suppress(*[Exception] * (shape == "catches errors")):
                    await viewer.send_text("tick")

    async def match(rooms, _shard):
        async with asyncio.TaskGroup() as tasks:
            loop = tasks.create_task(play())
            yield
            await asyncio.sleep(2 * (shape == "cancelled late"))
            game["is_over"] = True
            if "cancelled" in shape:
                loop.cancel()
        rooms.log.append("saved")

    async def watch(socket):
        viewers.add(socket)
        try:
            await asyncio.Event().wait()
        finally:
            viewers.discard(socket)

    monkeypatch.setattr(Rooms, "state", match)
    async with open_rooms() as rooms:
        for _ in range(10):
            rooms.connect(watch)
        await asyncio.sleep(1)
        assert await rooms.stop(event) < (3.2 if shape == "cancelled late" else 1.7)


async def test_an_exit_begins_no_second_slow_message():
    async with open_rooms(leave_timeout_s=60) as rooms:
        rooms.connect(rooms.echo, "6")
        later(5, rooms.connect(rooms.echo).send, "8")
        assert await rooms.stop("exit") < 7


async def test_a_slow_broadcast_outlasts_the_members_that_closed_early():
    members = []

    async def announce(socket):
        async for text in socket.iter_text():
            for member in await asyncio.sleep(3, [*members, socket]):
                await member.send_text(text)

    async with open_rooms(finish_timeout_s=5) as rooms:
        idle = rooms.connect(functools.partial(say_goodbye, members, rooms.log))
        client = rooms.connect(announce, "hello")
        await rooms.stop()
        assert (idle.received, client.received) == ([1012], ["hello", 1012])


@pytest.mark.parametrize("size", [30, pytest.param(700, marks=pytest.mark.long)])
async def test_early_closes_of_withdrawn_moves_skip_no_clean_up(monkeypatch, size):
    monkeypatch.setattr(clean_ups, "_SHARED_MAX", 250 if size == 30 else 250_000)
    members = []
    async with open_rooms() as rooms:
        for attempt in (1, 2):
            for _ in range(size):
                rooms.connect(functools.partial(say_goodbye, members, rooms.log))
            await close_early_and_withdraw(rooms)
            assert rooms.log.count("left") == attempt * size


async def test_the_second_of_a_handler_that_closed_early_begins_with_its_turn(monkeypatch):
    async def handle(socket):
        await socket.receive()
        rooms.log.append(await asyncio.sleep(0.9, "left"))

    monkeypatch.setattr(clean_ups.CleanUps, "wait_for_turn", lambda *_, **__: asyncio.sleep(2.5))
    async with open_rooms(finish_timeout_s=5) as rooms:
        rooms.connect(handle)
        rooms.connect(rooms.echo, "3")
        await rooms.stop()
        assert rooms.log == ["left", 1012, "saved"]
