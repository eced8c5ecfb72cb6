"""WebSocket handlers and their clients in a real executor, in virtual time."""

import asyncio
import contextlib

from starlette.websockets import WebSocket, WebSocketDisconnect

from shard_coordinator import Executor, LoadRecorder
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.testing import LocalCluster
from tests.client.executor.runs.run_kinds import (
    forever,
    move_for_balance,
    new_executor,
    reported_work,
)


class Client:
    """A socket whose server, like some real ones, sends the handler no disconnect after a close."""

    has_left = False
    send_s = 0  # how long the server takes to send it a response
    round_trip_s = None  # if set, it sends each response back as its next message

    def __init__(self, serve, handler, texts):
        self.received, self._unread = [], asyncio.Queue()
        self._unread.put_nowait({"type": "websocket.connect"})
        for text in texts:
            self.send(text)

        async def app(*arguments):
            if isinstance(handler, type):  # a consumer of Channels
                await handler.as_asgi()(*arguments)
                return
            socket = WebSocket(*arguments)
            await socket.accept()
            await handler(socket)

        scope = {"type": "websocket", "path": "/room"}
        self.task = asyncio.create_task(serve(app, scope, self._unread.get, self._deliver))

    def send(self, text):
        self._unread.put_nowait({"type": "websocket.receive", "text": text})

    async def _deliver(self, message):
        if self.has_left:
            raise ConnectionResetError
        if self.send_s and "text" in message:
            await asyncio.sleep(self.send_s)
        if message["type"] != "websocket.accept":
            self.received.append(message.get("text") or message["code"])
        if self.round_trip_s is not None and "text" in message:
            asyncio.get_running_loop().call_later(self.round_trip_s, self.send, message["text"])


class Rooms:
    def __init__(self, cluster, options):
        self.cluster, self.log, self.clients = cluster, [], []
        self.tasks, self.longest_pause_s = [], 0
        self.shards = LocalShards(self.state, 1, LoadRecorder())
        self.is_exiting, self.shards.is_exiting = False, lambda: self.is_exiting
        options = {"finish_timeout_s": 300} | options
        self.executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
        self.executor.shard(self.shards.run_shard)
        self.shards.counts.count_cancelled_clean_up = self.executor.count_interruption

    async def state(self, _shard):
        yield
        self.log.append("saved")

    def connect(self, handler, *texts, key="0"):
        shard = self.executor.owned(key)
        self.clients.append(Client(lambda *args: self.shards.serve(shard, *args), handler, texts))
        return self.clients[-1]

    def talk(self, handler, text, round_trip_s=0.002, key="0"):
        """Connect a client that repeats a message, and waits for each response."""
        client = self.connect(handler, text, key=key)
        client.round_trip_s = round_trip_s
        return client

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

    def send_requests(self, every_s, handle):
        """Send requests until the shard has stopped. `longest_pause_s` has their longest wait."""
        shard = self.executor.owned("0")

        async def request():
            sent_at = self.cluster.now()
            while shard in self.shards.running():
                if self.executor.owned("0") is shard:
                    scope = {"type": "http", "method": "POST", "path": "/other"}
                    await self.shards.serve(shard, lambda *_: handle(), scope, None, None)
                    return
                await asyncio.sleep(0.05)
                self.longest_pause_s = max(self.longest_pause_s, self.cluster.now() - sent_at)

        self.repeat(every_s, lambda: self.tasks.append(asyncio.create_task(request())))

    def repeat(self, every_s, act):
        async def loop():
            while True:
                act()
                await asyncio.sleep(every_s)

        self.tasks.append(asyncio.create_task(loop()))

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
async def open_rooms(count=1, policy=None, **options):
    policy = policy or {"balancer": {"mode": "off"}}
    async with LocalCluster(shard_count=count, policy=policy) as cluster:
        rooms = Rooms(cluster, options)
        async with rooms.executor:
            await cluster.until(lambda: len(rooms.shards.running()) == count)
            async with new_executor(cluster, "b", forever):
                try:
                    yield rooms
                finally:
                    for task in rooms.tasks:
                        task.cancel()
