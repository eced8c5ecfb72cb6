"""Runs a page's web service on a `Site`, and calls it through ASGI."""

import asyncio
import contextlib
import json

from tests.docs.copied.site import NotConfirmedError, in_background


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

    async def request(self, method, url, body=None):
        """Return the status and the body of the response."""
        path, _, query = url.partition("?")
        headers = [(b"content-type", b"application/json")]
        request = self.connect(
            type="http", method=method, path=path, query_string=query.encode(), headers=headers
        )
        async with request.serving:
            content = b"" if body is None else json.dumps(body).encode()
            status = (await request.exchange("http.request", body=content))["status"]
            content = (await request.from_app.get())["body"]
        return status, json.loads(content) if status == 200 else content

    async def write(self, method, url, body=None):
        if (await self.request(method, url, body))[0] != 200:
            raise NotConfirmedError
