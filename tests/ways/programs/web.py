"""Code behind `ShardMiddleware`. The scene calls the application as an ASGI server would.

Only the first process is a web worker. The second is an executor with the same state, because a
link between two workers needs real time.
"""

import asyncio

import anyio.to_thread

from shard_coordinator.asgi import Jobs, ShardMiddleware
from tests.ways.programs.base import Program
from tests.ways.programs.jobs import Job, WakingJob
from tests.ways.record import NAMESPACE, OTHER


class _Worker(Program):
    has_long_limit = True
    can_be_killed = False

    @classmethod
    def allows(cls, scene):
        # The middleware has no list of keys with versions, and `LocalCluster` cannot kill it.
        return not scene.stop.needs_key_list and scene.stop.name != "kill"

    def web_options(self):
        self.register_wake(jobs := Jobs())
        return {"jobs": jobs} if self.scene.stop.name == "sleep" else {}

    async def run_executor(self, joined):
        if not self.is_first:
            await super().run_executor(joined)
            return
        self.app = ShardMiddleware(
            self._application,
            namespace=NAMESPACE,
            endpoints=self.world.cluster.endpoints,
            key="/{key}",
            name=self.name,
            peer_host="127.0.0.1",
            **self.options() | self.web_options(),
        )
        inbox, outbox = asyncio.Queue(), asyncio.Queue()
        lifespan = asyncio.create_task(self.app({"type": "lifespan"}, inbox.get, outbox.put))
        inbox.put_nowait({"type": "lifespan.startup"})
        await outbox.get()
        [joined_executor] = await self.world.operator.executors(NAMESPACE)
        joined.set_result(joined_executor.executor)
        await self.must_leave.wait()
        inbox.put_nowait({"type": "lifespan.shutdown"})
        await lifespan

    async def create(self, key):
        if key == OTHER or not self.record.pieces:
            await self.world.in_server_task(self.request("GET", key))
        else:
            await super().create(key)  # for the second process

    async def request(self, method, key):
        inbox, outbox = asyncio.Queue(), asyncio.Queue()
        inbox.put_nowait({"type": "http.request"})
        await self.app(_scope("http", key) | {"method": method}, inbox.get, outbox.put)
        status = outbox.get_nowait()["status"]
        return None if status == 200 else f"status {status}"

    async def _application(self, scope, receive, send):
        if scope["type"] == "lifespan":
            for phase in ("startup", "shutdown"):
                await receive()
                await send({"type": f"lifespan.{phase}.complete"})
        elif scope["type"] == "websocket":
            await self.handle_socket(scope["state"], receive, send)
        else:
            if scope["method"] == "POST":
                await self.handle_post(scope["state"])
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body"})


def _scope(kind, key):
    return {"type": kind, "path": f"/{key}", "headers": [], "query_string": b""}


class Handler(_Worker):
    role = "request"
    is_in_own_thread = waits_for_save = True

    async def call(self, key):
        try:
            return await self.world.in_server_task(self.request("POST", key))
        except Exception as error:  # noqa: BLE001 - as a server does
            return f"status 500 for {type(error).__name__}"

    async def handle_post(self, state):
        if self.is_plain:
            await anyio.to_thread.run_sync(self.handle_plain, state)
        else:
            await self.handle(state)

    async def handle(self, state):
        await self.code.run(state["shard"], state["shard_state"])

    def handle_plain(self, state):
        self.code.run_plain(state["shard"], state["shard_state"])


class TransactionInHandler(Handler):
    is_transaction = True

    async def handle(self, state):
        async with state["stored"].transaction() as value:
            await self.code.run(state["shard"], value)

    def handle_plain(self, state):
        with state["stored"].transaction() as value:
            self.code.run_plain(state["shard"], value)


class WebJob(_Worker, Job):
    needs_key_list = True

    @classmethod
    def allows(cls, scene):
        can_end = scene.stop.name in ("idle", "sleep", "finish") or scene.body == "use"
        # A key of `always` never ends, and a web worker has no Flask application.
        return super().allows(scene) and not can_end and scene.body != "flask"

    def web_options(self):
        self.register(jobs := Jobs())
        return {"jobs": jobs, "always": lambda: list(self.world.listed)}


class WakingWebJob(_Worker, WakingJob):
    """It needs no `always`."""

    @classmethod
    def allows(cls, scene):
        return super().allows(scene) and scene.body not in ("flask", "use")

    def web_options(self):
        self.register(jobs := Jobs())
        self.register_wake(jobs)
        return {"jobs": jobs}


class Socket(_Worker):
    """Each request is one message. A stream of them uses one socket until that closes."""

    role = "request"
    own_limit_s = 7.5

    def __init__(self, world, name):
        super().__init__(world, name)
        self._socket = None

    async def call(self, key):
        inbox, outbox = self._socket or self._connect(key)
        self._socket = None
        inbox.put_nowait({"type": "websocket.receive", "text": "transfer"})
        while (message := await outbox.get())["type"] == "websocket.accept":
            pass
        is_answered = message["type"] == "websocket.send"
        if is_answered and self.scene.body == "stream":
            self._socket = inbox, outbox
        else:
            inbox.put_nowait({"type": "websocket.disconnect", "code": message.get("code", 1000)})
        return None if is_answered else f"closed with {message.get('code')}"

    def _connect(self, key):
        inbox, outbox = asyncio.Queue(), asyncio.Queue()

        async def serve():
            try:
                await self.app(_scope("websocket", key), inbox.get, outbox.put)
            finally:
                outbox.put_nowait({"type": "websocket.close", "code": 1006})

        inbox.put_nowait({"type": "websocket.connect"})
        self.world.spawn(self.world.result_of(self.world.in_server_task(serve())))
        return inbox, outbox

    async def handle_socket(self, state, receive, send):
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] == "websocket.receive":
            if not await self.handle_message(state, send):
                await send({"type": "websocket.close", "code": 1012})
                return

    async def handle_message(self, state, send):
        """Return whether the socket stays open."""
        await self.code.run(state["shard"], state["shard_state"])
        await send({"type": "websocket.send", "text": "done"})
        return True


class SocketWithBlock(Socket):
    """The manual's form for a slow message."""

    own_limit_s = None

    async def handle_message(self, state, send):
        if state["shard"].is_wanted_elsewhere:
            return False
        with state["shard"].in_use():
            return await super().handle_message(state, send)
