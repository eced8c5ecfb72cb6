"""A client for each kind of response in `responses.py`, which reports what it got."""

import asyncio
import contextlib
import enum
from pathlib import Path

import aiohttp

from tests.asgi.whole_programs.responses import FIRST, LARGE_BYTES, REST

WAIT_S = 60
KINDS = {
    "slow GET": ("GET", "slow"),
    "slow POST": ("POST", "slow"),
    "POST event stream": ("POST", "events"),
    "GET event stream": ("GET", "events"),
    "unknown length": ("GET", "export"),
    "known length": ("GET", "download"),
    "slow reader": ("GET", "large"),
    "upload": ("POST", "upload"),
    "background task": ("POST", "background"),
    "in_use job": ("POST", "job"),
    "WebSocket": ("GET", "websocket"),
}
"""The method and the route of each kind."""
BODIES = {"background": FIRST, "job": FIRST, "large": bytes(LARGE_BYTES)}


class Result(enum.IntEnum):
    """From best to worst."""

    COMPLETE = 0
    RECONNECT = (
        1  # a WebSocket or an event stream opened by GET ended early, so its client reopens it
    )
    ERROR = 2  # an exception or a 5xx
    LOST = 3  # work that runs after its response was not finished
    HANGS = 4  # neither the rest of the response nor an error arrives
    TRUNCATED = 5  # a part of the response looks like all of it
    UNSAVED = 6  # the work went on after its shard was saved


def is_running(pid):
    with contextlib.suppress(OSError):
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    return False


class Client:
    """One request, which stays open from `begin` until `end`."""

    def __init__(self, http, folder, work_id, kind):
        self.http, self.folder, self.work_id, self.kind = http, folder, work_id, kind
        self.method, self.route = KINDS[kind]
        self._is_under_way, self._may_end = asyncio.Event(), asyncio.Event()

    def steps(self):
        log = self.folder / f"{self.work_id}.log"
        return log.read_text().split() if log.exists() else []

    async def _wait_for_step(self, step):
        while step not in self.steps():  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def begin(self, url, headers, *, buffers_uploads):
        (self.folder / f"{self.work_id}.log").unlink(missing_ok=True)  # has the saves of its setup
        self._task = asyncio.create_task(self._run(f"{url}/{self.work_id}/{self.route}", headers))
        await self._is_under_way.wait()
        assert not self._task.done() or self._task.result() is Result.COMPLETE, self.work_id
        if not (buffers_uploads and self.route == "upload"):
            await self._wait_for_step("began")

    def end(self):
        (self.folder / f"{self.work_id}.end").touch()
        self._may_end.set()

    async def response_result(self):
        try:
            return await asyncio.wait_for(self._task, WAIT_S)
        except TimeoutError:
            return Result.HANGS

    async def work_result(self):
        """Wait until the work itself or its process has ended, and judge it."""
        (pid,) = (step.removeprefix("in-") for step in self.steps() if step.startswith("in-"))
        async with asyncio.timeout(WAIT_S):
            while "ended" not in self.steps() and is_running(pid):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        steps = self.steps()
        if "done" not in steps:
            return Result.LOST
        is_unsaved = "saved" in steps[steps.index("began") : steps.index("done")]
        return Result.UNSAVED if is_unsaved else Result.COMPLETE

    async def _run(self, url, headers):
        try:
            if self.route == "websocket":
                return await self._use_websocket(url, headers)
            return await self._request(url, headers)
        except aiohttp.ClientError, ConnectionError:
            return Result.RECONNECT if self.kind == "GET event stream" else Result.ERROR
        finally:
            self._is_under_way.set()

    async def _upload(self):
        yield FIRST
        await self._may_end.wait()
        yield REST

    async def _request(self, url, headers):
        if self.route in {"slow", "upload"}:
            self._is_under_way.set()
        data = self._upload() if self.route == "upload" else None
        async with self.http.request(self.method, url, headers=headers, data=data) as response:
            if response.status >= 500:
                return Result.ERROR
            body = await response.content.readany()
            self._is_under_way.set()
            if self.route == "large":
                await self._may_end.wait()
            body += await response.content.read()
        if body == BODIES.get(self.route, FIRST + REST):
            return Result.COMPLETE
        return Result.RECONNECT if self.kind == "GET event stream" else Result.TRUNCATED

    async def _use_websocket(self, url, headers):
        async def send_at_the_end():
            await self._may_end.wait()
            with contextlib.suppress(ConnectionError):
                await socket.send_str("last")

        async with self.http.ws_connect(url, headers=headers) as socket:
            self._is_under_way.set()
            sending = asyncio.create_task(send_at_the_end())
            message = await socket.receive()
            sending.cancel()
        # Granian can drop the connection before any close code is sent.
        is_restart = message.type is not aiohttp.WSMsgType.CLOSE or message.data in {1012, 4012}
        if message.data == "last":
            return Result.COMPLETE
        return Result.RECONNECT if is_restart else Result.ERROR
