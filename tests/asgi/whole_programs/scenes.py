"""Disturbs web servers while each kind of response is open, and reports what their clients get.

A `Fleet` is four servers with one worker each, which run `responses.py` in one *mode*: "bare",
"keyed" or "sticky". A *scene* disturbs one of them, its *victim*. The server "spare" is never
disturbed. Requests take these *routes*:

- "local": the victim receives the request and serves it.
- "forwarded": the spare server receives it, and the victim serves it.
- "forwarding": the victim receives it, and the spare server serves it.

Without the middleware, every request is local.
"""

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import Callable
from typing import NamedTuple

import aiohttp

from shard_coordinator.asgi.sessions.ids import tag_of
from tests.asgi.whole_programs.response_clients import KINDS, WAIT_S, Client, Result
from tests.ports import free_port

HOLD_S = 6.0
"""How long responses stay open in a scene. It exceeds the times after which 0.3.0 cut them."""
PLAIN_S = 15.0
"""How long a plain request may wait meanwhile. It is below the time that an exit gives to work."""
OPTIONS = {"spare": {}, "a": {}, "b": {}, "impatient": {"finish_timeout_s": 1}}


class Scene(NamedTuple):
    name: str
    victim: str
    disturb: Callable  # a method of `Fleet`
    routes: tuple[str, ...]


class Case(NamedTuple):
    scene: str
    mode: str
    route: str
    kind: str


class Request(NamedTuple):
    client: Client
    url: str
    headers: dict[str, str]


class Fleet:
    def __init__(self, mode, server, servers, operator, http):
        self.mode, self.server = mode, server
        self.servers, self.operator, self.http = servers, operator, http

    def _process(self, name):
        return self.servers.processes.running[f"{self.mode}-{name}"]

    def _url(self, name):
        return self.servers.urls[f"{self.mode}-{name}"]

    async def start(self):
        folder = self.servers.folder
        (folder / "app.py").write_text(
            "from tests.asgi.whole_programs.responses import create_app\napp = create_app()\n"
        )
        (folder / f"watched-{self.mode}").mkdir()
        (folder / f"watched-{self.mode}/touched.py").touch()
        # The default leaves a keyed worker's exit too little time for a scene on a busy machine.
        patience = {"leave_timeout_s": WAIT_S} if self.mode == "keyed" else {}
        for name, options in OPTIONS.items():
            port = free_port()
            command = self.server.command.format(port=port, workers=1)
            if name == "b" and self.server.reloads_one_worker_by_file:
                command += f" --reload --reload-dir watched-{self.mode}"
            argv = f"{command} {self.server.patient_options} app:app".split()
            text = json.dumps(options | patience | {"name": name})
            await self.servers.start(
                f"{self.mode}-{name}", port, *argv, MODE=self.mode, OPTIONS=text
            )
        await asyncio.gather(*map(self._wait_until_ready, OPTIONS))

    async def _wait_until_ready(self, name):
        async with asyncio.timeout(2 * WAIT_S):
            while await self._plain_result(f"{self._url(name)}/ready/plain", {}):  # noqa: ASYNC110
                await asyncio.sleep(0.3)

    async def _plain_result(self, url, headers):
        with contextlib.suppress(aiohttp.ClientError, TimeoutError):
            async with asyncio.timeout(PLAIN_S), self.http.get(url, headers=headers) as response:
                await response.read()
                return Result.COMPLETE if response.status == 200 else Result.ERROR
        return Result.ERROR

    async def _executors(self, name):
        """Return the executors of a server that have not begun to leave."""
        views = await self.operator.executors(self.mode)
        return [one for one in views if one.executor.startswith(f"{name}-") and not one.leaving]

    async def _executor(self, name):
        (view,) = await self._executors(name)
        return view

    async def _wait_until_leaving(self, name, signal_server):
        before = [] if self.mode == "bare" else await self._executors(name)
        signal_server()
        async with asyncio.timeout(WAIT_S):
            for old in before:
                while old.address in {one.address for one in await self._executors(name)}:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)

    async def drain(self, name):
        if self.mode != "bare":
            executor = (await self._executor(name)).executor
            await self.operator.drain_executor(self.mode, executor, reason="test")

    async def undrain(self, name):
        if self.mode != "bare":
            await self.operator.undrain_executor(self.mode, (await self._executor(name)).executor)

    async def stop(self, name):
        await self._wait_until_leaving(name, self._process(name).terminate)

    async def reload(self, name):
        def signal_server():
            if self.server.reloads_one_worker_by_file:
                (self.servers.folder / f"watched-{self.mode}/touched.py").touch()
            else:
                self._process(name).send_signal(signal.SIGHUP)

        await self._wait_until_leaving(name, signal_server)

    async def crash(self, name):
        os.killpg(self._process(name).pid, signal.SIGKILL)

    async def _direct_to(self, name, key):
        """Make that server serve the key, and return the headers that its requests need."""
        if self.mode == "bare":
            return {}
        view = await self._executor(name)
        if self.mode == "sticky":
            return {"x-session": f"w{tag_of(view.address)}~id"}
        await self.operator.declare_shards(self.mode, [key])
        while True:
            shard = await self.operator.shard(self.mode, key)
            if shard.state == "owned":
                if shard.executor == view.executor:
                    return {}
                await self.operator.move_shard(self.mode, key, to=view.executor, reason="test")
            await asyncio.sleep(0.5)

    async def prepare(self, scene):
        """Put every key where the scene needs it, and return the `Request` of each `Case`."""
        await self._wait_until_ready(scene.victim)
        ends = {
            "local": (scene.victim, scene.victim),
            "forwarded": ("spare", scene.victim),
            "forwarding": (scene.victim, "spare"),
        }

        async def prepare_one(case):
            receiver, owner = ends[case.route]
            key = "-".join(case).replace(" ", "_")
            client = Client(self.http, self.servers.folder, key, case.kind)
            return case, Request(client, self._url(receiver), await self._direct_to(owner, key))

        routes = ("local",) if self.mode == "bare" else scene.routes
        kinds = [
            kind for kind in KINDS if (self.mode, kind) != ("sticky", "in_use job")
        ]  # no shard
        cases = [Case(scene.name, self.mode, route, kind) for route in routes for kind in kinds]
        async with asyncio.timeout(2 * WAIT_S):
            return dict(await asyncio.gather(*map(prepare_one, cases)))

    async def play(self, scene, requests):
        """Return the `Result` of each `Case`."""
        buffers = self.server.buffers_uploads
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(
                *(
                    c.begin(url, headers, buffers_uploads=buffers)
                    for c, url, headers in requests.values()
                )
            )
        await scene.disturb(self, scene.victim)
        await asyncio.sleep(HOLD_S)
        # New requests for a key that is in use. A load balancer sends them to another server.
        busy = {case: one for case, one in requests.items() if case.kind == "slow POST"}
        plain = await asyncio.gather(
            *(
                self._plain_result(f"{self._url('spare')}/{client.work_id}/plain", headers)
                for client, _, headers in busy.values()
            )
        )
        results = dict(zip((case._replace(kind="plain") for case in busy), plain, strict=True))
        for request in requests.values():
            request.client.end()
        found = await asyncio.gather(*(self._result(one.client) for one in requests.values()))
        return results | dict(zip(requests, found, strict=True))

    async def _result(self, client):
        result = await client.response_result()
        if result is Result.COMPLETE and client.route not in {"large", "upload", "websocket"}:
            return await client.work_result()
        return result
