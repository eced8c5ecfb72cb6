"""How a stop ends WebSockets. The handlers run in a real executor, in virtual time."""

import asyncio
import contextlib
import math

import pytest
from starlette.websockets import WebSocket, WebSocketDisconnect

from shard_coordinator import Executor, LeaseLost, LoadRecorder
from shard_coordinator.asgi import open_requests
from shard_coordinator.asgi.counts import RequestCounts
from shard_coordinator.asgi.local import LocalShards
from shard_coordinator.testing import LocalCluster
from tests.client.executor.test_run_ends import forever, new_executor
from tests.client.executor.test_self_stopping import interruptions, move_for_balance, reported_work


class Client:
    """A socket whose server, like some real ones, sends the handler no disconnect after a close."""

    def __init__(self, serve, handler, texts):
        self.received, self._unread = [], asyncio.Queue()
        self._unread.put_nowait({"type": "websocket.connect"})
        for text in texts:
            self.send(text)

        async def app(*arguments):
            socket = WebSocket(*arguments)
            await socket.accept()
            await handler(socket)

        scope = {"type": "websocket", "path": "/room"}
        self.task = asyncio.create_task(serve(app, scope, self._unread.get, self._deliver))

    def send(self, text):
        self._unread.put_nowait({"type": "websocket.receive", "text": text})

    async def _deliver(self, message):
        if message["type"] != "websocket.accept":
            self.received.append(message.get("text") or message["code"])


class Rooms:
    def __init__(self, cluster, options):
        self.cluster, self.log, self.clients = cluster, [], []
        self.shards = LocalShards(self.state, 1, LoadRecorder())
        options = {"finish_timeout_s": 300} | options
        self.executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
        self.executor.shard(self.shards.run_shard)

    async def state(self, _shard):
        yield
        self.log.append("saved")

    def connect(self, handler, *texts, key="0"):
        shard = self.executor.owned(key)
        self.clients.append(Client(lambda *args: self.shards.serve(shard, *args), handler, texts))
        return self.clients[-1]

    async def echo(self, socket):
        """A message is the number of seconds that it takes."""
        try:
            while True:
                text = await socket.receive_text()
                await asyncio.sleep(float(text))
                await socket.send_text(text)
        except WebSocketDisconnect as closed:
            await asyncio.sleep(0.001)
            self.log.append(closed.code)

    async def stop(self, event="restart"):
        """Return the seconds until the room was saved."""
        await asyncio.sleep(0.001)
        began_at, operator = self.cluster.now(), self.cluster.operator()
        match event:
            case "balance":
                move_for_balance(self.executor)
            case "restart":
                self.executor._components.runner.restart("0")
            case "drain":
                await operator.drain_executor("test", "a", reason="test")
            case "park":
                await operator.drain_shard("test", "0", reason="test")
            case "exit":
                await self.executor.leave()
        while "saved" not in self.log:
            assert self.cluster.now() < began_at + 60
            assert event != "balance" or not reported_work(self.executor)  # that would withdraw it
            await asyncio.sleep(0.01)
        await asyncio.gather(*(client.task for client in self.clients))
        return self.cluster.now() - began_at


@contextlib.asynccontextmanager
async def open_rooms(count=1, **options):
    async with LocalCluster(shard_count=count, policy={"balancer": {"mode": "off"}}) as cluster:
        rooms = Rooms(cluster, options)
        async with rooms.executor:
            await cluster.until(lambda: len(rooms.shards.running()) == count)
            async with new_executor(cluster, "b", forever):
                yield rooms


@pytest.mark.parametrize("event", ["balance", "restart", "drain", "park", "exit"])
async def test_a_busy_room_answers_its_messages_and_begins_no_others(event):
    async with open_rooms() as rooms:
        clients = [rooms.connect(rooms.echo, *[seconds] * 50) for seconds in ("3", "8")]
        assert await rooms.stop(event) < 9
        assert [client.received for client in clients] == [["3", 1012], ["8", 1012]]
        assert rooms.log == [1012, 1012, "saved"]


@pytest.mark.parametrize("texts", [[], ["0.01"] * 500])
async def test_a_room_with_quick_messages_stops_at_once(texts):
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, *texts)
        assert await rooms.stop() < 0.04
        assert rooms.log == [1012, "saved"]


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


async def test_only_a_cancellation_during_a_message_is_logged_and_counted(caplog):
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
        assert (rooms.shards.counts.errors, interruptions(rooms.cluster)) == ({"interrupted": 1}, 1)
    assert caplog.text.count("request_interrupted_by_shard_stop") == 1


async def test_a_message_cannot_delay_a_save_once_long_polls_are_ended():
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, "8")
        end = rooms.shards.stop_waiting_for_endless_requests
        asyncio.get_running_loop().call_later(2, end, math.inf)
        assert await rooms.stop() < 3.5


async def test_messages_without_responses_are_handled_if_they_have_arrived():
    async def collect(socket):
        async for text in socket.iter_text():
            await asyncio.sleep(0.1)
            rooms.log.append(text)

    async with open_rooms() as rooms:
        rooms.connect(collect, *"abc")
        await rooms.stop()
        assert rooms.log == [*"abc", "saved"]


async def test_a_writer_task_sends_the_last_response_and_the_close_asks_to_reconnect():
    responses = asyncio.Queue()

    async def write(socket):
        while True:
            await socket.send_text(await asyncio.wait_for(responses.get(), 60))

    async def read(socket):
        writer = asyncio.create_task(write(socket))
        async for text in socket.iter_text():
            await asyncio.sleep(3)
            responses.put_nowait(text)
        writer.cancel()
        await socket.close()

    async with open_rooms() as rooms:
        client = rooms.connect(read, "a", "b")
        await rooms.stop()
        assert client.received == ["a", 1012]


async def test_broadcasts_do_not_fail_on_the_sockets_that_the_stop_closes():
    members = []

    async def broadcast(text):
        for member in members:
            await member.send_text(text)
        rooms.log.append(text)

    async def chat(socket):
        members.append(socket)
        async for text in socket.iter_text():
            await asyncio.sleep(0.003)
            await broadcast(text)
        await asyncio.sleep(0.01)
        members.remove(socket)
        await broadcast("left")

    async with open_rooms() as rooms:
        for texts in ([], [], ["hello"]):
            rooms.connect(chat, *texts)
        await rooms.stop()
        assert rooms.log == ["hello", "left", "left", "left", "saved"]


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
        assert (client.received, rooms.log) == (["a", 1012], ["paused", "serves", "saved"])


async def test_a_message_finishes_beside_work_that_is_out_of_time():
    async def endless(socket):
        with contextlib.suppress(LeaseLost), socket.state.shard.in_use():
            await forever(socket)

    async with open_rooms(finish_timeout_s=10) as rooms:
        rooms.connect(endless)
        client = rooms.connect(rooms.echo, *["3"] * 50)
        await rooms.stop()
        assert client.received == [*["3"] * 4, 1012]


async def test_a_room_serves_again_if_its_move_is_withdrawn():
    async with open_rooms() as rooms:
        client, operator = rooms.connect(rooms.echo, "8"), rooms.cluster.operator()
        await operator.drain_executor("test", "a", reason="test")
        await rooms.cluster.until(lambda: not rooms.executor.owned("0"))
        await operator.undrain_executor("test", "a")
        await client.task
        assert (client.received, rooms.log) == (["8", 1012], [1012])
        assert rooms.executor.owned("0")


async def test_a_sticky_sessions_message_finishes_at_an_exit():
    async with open_rooms() as rooms:
        sessions = open_requests.OpenRequests(None, RequestCounts())
        client = Client(sessions.serve, rooms.echo, ["3", "3"])
        await asyncio.sleep(1)
        await sessions.finish(math.inf)
        await client.task
        assert (client.received, rooms.log) == (["3", 1012], [1012])
