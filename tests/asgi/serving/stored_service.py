"""A service with a `Stored`, whose requests run in an executor, in virtual time."""

import asyncio
import contextlib

from fastapi import FastAPI, Request
from fastapi.responses import StreamingResponse

from shard_coordinator import Executor, LoadRecorder, Stored
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.base.record import own_record
from shard_coordinator.asgi.base.slot_requests import SlotRequest
from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.serving.stored import StoredKeys
from shard_coordinator.errors import FencedOut
from shard_coordinator.testing import LocalCluster
from tests.client.stored.counters import DeletingStore

WRITE_S = 0.2


class Database(DeletingStore):
    def __init__(self):
        super().__init__()
        self.delay_s, self.edited = WRITE_S, set()
        self.pool = contextlib.nullcontext()

    async def save(self, shard, key, value):
        if key in self.edited:
            self.edited.remove(key)
            raise FencedOut("edited", epoch=shard.epoch, highest=shard.epoch)
        async with self.pool:
            await super().save(shard, key, value)

    def counts(self):
        return {key: value["count"] for key, value in self.values.items()}


class Reply:
    """What a client has received, and what the database had at each message."""

    status = error = None
    is_complete = False

    def __init__(self):
        self.body, self.saved, self.headers = b"", [], {}


class Service:
    def __init__(self, cluster, has_generator, options):
        self.cluster, self.database = cluster, (database := Database())
        self.store = Stored(database.load, database.save, delete=database.delete, **options)
        state = self.open_store if has_generator else StoredKeys(self.store, str, 1, ())
        self.holds_key = has_generator == "holding"
        self.shards = LocalShards(state, 1, LoadRecorder())
        self.executor = Executor(
            cluster.endpoints, namespace="test", name="a", finish_timeout_s=300
        )
        self.executor.shard(self.shards.run_shard)

    async def pages(self):
        """Return the failed stops that the operator is told of."""
        await asyncio.sleep(5)
        page = await self.cluster.operator().events("test", kinds=["stop_failed"])
        return [event.detail for event in page.events]

    async def open_store(self, shard):
        use = self.store.use(shard, "k") if self.holds_key else contextlib.nullcontext()
        async with self.store.open(shard), use as stored:
            yield stored

    async def call(self, handler, method="POST", key="k", *, layers=0, **fields):
        """Serve a request with a FastAPI handler."""

        async def pass_on(request, call_next):
            return await call_next(request)

        app = FastAPI()
        app.api_route("/", methods=[method])(handler)
        for _ in range(layers):
            app.middleware("http")(pass_on)
        return await self.call_app(app, method, key, **fields)

    async def call_app(self, app, method="POST", key="k", leaves_after_s=None, **fields):
        reply, began_at, unread = Reply(), self.cluster.now(), asyncio.Queue()
        unread.put_nowait({"type": "http.request"})
        if leaves_after_s is not None:
            disconnect = {"type": "http.disconnect"}
            asyncio.get_running_loop().call_later(leaves_after_s, unread.put_nowait, disconnect)

        async def send(message):
            reply.saved.append(self.database.counts())
            reply.took_s = self.cluster.now() - began_at
            if message["type"] == "http.response.start":
                reply.status, reply.headers = message["status"], dict(message["headers"])
                reply.began_s = reply.took_s
            else:
                reply.body += message.get("body", b"")
                reply.is_complete = not message.get("more_body")

        scope = {"type": "http", "method": method, "path": "/", "headers": [], "query_string": b""}
        scope |= fields
        record = own_record(scope)
        record.stored_key, record.slot_request = key, SlotRequest(lease_now_s(), None)
        shard, client = self.executor.owned("0"), ClientWatch(scope, unread.get)
        assert await self.shards.admit(shard, scope, client)
        try:
            await self.shards.serve(shard, app, scope, client.receive, send)
        except Exception as error:  # noqa: BLE001 - as a server does
            reply.error = error
        client.close()
        return reply


@contextlib.asynccontextmanager
async def service_of(*, has_generator=False, **options):
    """Yield a service that has loaded the key "k"."""
    async with LocalCluster(shard_count=1, policy={"balancer": {"mode": "off"}}) as cluster:
        service = Service(cluster, has_generator, options)
        async with service.executor:
            await cluster.until(service.shards.running)
            await service.call(read, "GET")
            yield service
            service.database.is_down = False


async def after(delay_s, call):
    await asyncio.sleep(delay_s)
    return await call


async def read(request: Request):
    return request.state.shard_state


async def add(request: Request):
    request.state.shard_state["count"] += 1


def answering(response):
    async def handler(request: Request):
        await add(request)
        return response

    return handler


def streaming(chunks, headers=None, before_end=lambda: None):
    async def handler(request: Request):
        async def generate():
            for chunk in chunks:
                await add(request)
                yield chunk
            await add(request)
            before_end()

        await add(request)
        return StreamingResponse(generate(), headers=headers)

    return handler
