"""An executor process that serves calls for its shards over HTTP.

It stands for a user's service in the tests of rolling restarts. `http_fleet.py` starts these
processes, and `traffic.py` calls them.

`python -m tests.system.http_executor JSON`, with the fields of `ExecutorSettings`. Each call
carries a minimum epoch. It is served if the shard runs here under that epoch or a later one. It is
rejected immediately if the shard was released under that epoch, so that the caller tries the next
owner. It waits if the epoch has not arrived yet. On SIGTERM the process hands off its shards, then
rejects late calls for `ExecutorSettings.linger_s`.
"""

import asyncio
import contextlib
import logging
import sys
from typing import Final

import msgspec
from aiohttp import web

from shard_coordinator import Executor, Shard

START_WAIT_S: Final = 2.0
"""How long a call waits for its shard to start. Longer than any handoff."""
MISDIRECTED: Final = 421  # Misdirected Request, RFC 9110 section 15.5.20


class ExecutorSettings(msgspec.Struct, frozen=True):
    """The settings of this process."""

    name: str
    host: str
    urls: list[str]
    namespace: str
    linger_s: float = 0.0
    version: str = ""
    """The version of the service, which the executor reports to the coordinator."""
    back_within_s: float | None = None
    """If set, the executor announces a restart when it leaves, and its shards are reserved."""


class Service:
    """This process's shards and the calls waiting for one to start."""

    def __init__(self) -> None:
        self._running: dict[str, Shard] = {}
        self._released_epochs: dict[str, int] = {}
        """The epoch at which each shard last stopped here."""
        self._start_events: dict[str, asyncio.Event] = {}
        self.has_left = False
        """Whether the executor has left, so that no shard will start here any more."""

    async def start(self, shard: Shard) -> None:
        """Start serving calls for the shard."""
        self._running[shard.key] = shard
        if shard.key in self._start_events:
            self._start_events.pop(shard.key).set()

    async def stop(self, shard: Shard) -> None:
        """Start rejecting calls for the shard."""
        del self._running[shard.key]
        self._released_epochs[shard.key] = shard.epoch

    async def call(self, request: web.Request) -> web.Response:
        """Respond with the epoch under which the call was served, or with 421."""
        key, min_epoch = request.match_info["key"], int(request.match_info["epoch"])
        if self._is_pending(key, min_epoch):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(START_WAIT_S):
                    await self._start_events.setdefault(key, asyncio.Event()).wait()
        shard = self._running.get(key)
        # `may_act` is false once the lease has run out, even before the shard is stopped.
        if shard is None or shard.epoch < min_epoch or not shard.may_act():
            return web.Response(status=MISDIRECTED)
        return web.Response(text=str(shard.epoch))

    def _is_pending(self, key: str, min_epoch: int) -> bool:
        """Return whether the caller's epoch has yet to reach this executor."""
        return (
            key not in self._running
            and min_epoch > self._released_epochs.get(key, 0)
            and not self.has_left
        )


async def run(settings: ExecutorSettings) -> None:
    service = Service()
    app = web.Application()
    app.router.add_get("/{key}/{epoch}", service.call)
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    host, port = runner.addresses[0][:2]
    try:
        async with Executor(
            settings.urls,
            namespace=settings.namespace,
            name=settings.name,
            version=settings.version,
            back_within_s=settings.back_within_s,
            host=settings.host,
            address=f"{host}:{port}",
            on_start=service.start,
            on_stop=service.stop,
        ) as executor:
            await executor.run_until_signalled()
        service.has_left = True
        await asyncio.sleep(settings.linger_s)
    finally:
        await runner.cleanup()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(name)s %(message)s")
    asyncio.run(run(msgspec.json.decode(sys.argv[1], type=ExecutorSettings)))
