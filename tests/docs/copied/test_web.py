"""The web guides' services with a store lose nothing that they have confirmed."""

import asyncio
import contextlib
import json

import pytest

from shard_coordinator import shard_for
from tests.docs.copied.site import KEY, NotConfirmedError, in_background

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class Connection:
    """One ASGI scope, which the application serves in a task."""

    def __init__(self, app, **scope):
        self.to_app, self.from_app = asyncio.Queue(), asyncio.Queue()
        scope = {"headers": [], "query_string": b"", "state": {}} | scope
        self.serving = in_background(app(scope, self.to_app.get, self.from_app.put))

    async def exchange(self, kind, **fields):
        self.to_app.put_nowait({"type": kind, **fields})
        return await asyncio.wait_for(self.from_app.get(), 60)


class Servers:
    """Runs a page's application in several workers. The newest one gets the requests."""

    def __init__(self, site, page, file):
        self._site, self._source, self._apps = site, (page, file), {}

    async def start(self):
        app, name = self._site.run(*self._source)["app"], f"web-{len(self._apps)}"
        app.user_middleware[0].kwargs.update(name=name, host=name, peer_host="127.0.0.1")
        await self._site.enter(self._running(app))
        self._apps[name] = app

    @contextlib.asynccontextmanager
    async def _running(self, app):
        lifespan = Connection(app, type="lifespan")
        async with lifespan.serving:
            assert (await lifespan.exchange("lifespan.startup"))["type"].endswith(".complete")
            yield
            with contextlib.suppress(TimeoutError):  # a killed worker may not respond
                await lifespan.exchange("lifespan.shutdown")

    def connect(self, **scope):
        return Connection([*self._apps.values()][-1], **scope)

    async def post(self, path):
        request = self.connect(type="http", method="POST", path=path)
        async with request.serving:
            if (await request.exchange("http.request"))["status"] != 200:
                raise NotConfirmedError
            await request.from_app.get()


async def test_the_counter(site):
    servers = Servers(site, "docs/web/web.md", "app.py")
    await site.open("counts", shard_count=256)
    ledger = await site.live_through_faults(
        ["counts"],
        servers.start,
        lambda _: servers.post(f"/count/{KEY}"),
        shard=shard_for(KEY, 256),
    )
    ledger.check_count(site.saved()["count"])


async def test_the_carts(site):
    servers = Servers(site, "docs/web/stored.md", "carts.py")
    await site.open("carts", shard_count=256)
    ledger = await site.live_through_faults(
        ["carts"],
        servers.start,
        lambda number: servers.post(f"/carts/{KEY}/items/{number}"),
        shard=shard_for(KEY, 256),
    )
    ledger.check_items(site.saved()["items"])


async def test_the_chat(site):
    async def is_answered(number):
        socket = servers.connect(type="websocket", path=f"/rooms/{KEY}", query_string=b"user=ann")
        async with socket.serving:
            if (await socket.exchange("websocket.connect"))["type"] != "websocket.accept":
                return False
            message = json.dumps({"id": str(number), "text": "hello"})
            answer = await socket.exchange("websocket.receive", text=message)
            socket.to_app.put_nowait({"type": "websocket.disconnect", "code": 1000})
            await asyncio.sleep(0.1)
            return answer["type"] == "websocket.send"

    async def write(number):
        while True:  # the guide tells clients to resend
            with contextlib.suppress(TimeoutError):
                if await is_answered(number):
                    return
            await asyncio.sleep(1)

    servers = Servers(site, "docs/web/web.md", "chat.py")
    await site.open("chat")
    ledger = await site.live_through_faults(["chat"], servers.start, write)
    ledger.check_items(site.saved()["messages"])
