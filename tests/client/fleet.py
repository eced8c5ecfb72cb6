"""Helpers for executor tests: a log of callbacks, and a transport that can be disconnected."""

import asyncio
import threading
import time
from typing import Any

from shard_coordinator import Executor, Shard
from shard_coordinator.transport import AiohttpTransport, Response, TransportFailed


class DisconnectableTransport(AiohttpTransport):
    """The real transport, which fails all requests while `is_cut` is set."""

    is_cut = False

    async def request(self, method: str, url: str, **options: Any) -> Response:
        if self.is_cut:
            raise TransportFailed("the cable is out", was_sent=False)
        answered = asyncio.ensure_future(super().request(method, url, **options))
        try:
            while not answered.done():
                await asyncio.wait({answered}, timeout=0.02)
                if self.is_cut and not answered.done():
                    raise TransportFailed("the cable was pulled", was_sent=True)
            return await answered
        finally:
            answered.cancel()
            await asyncio.gather(answered, return_exceptions=True)


class CallbackLog:
    """Records the callbacks of all of a test's executors, in order."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str, str]] = []  # executor, callback, shard key
        self.at: dict[tuple[str, str, str], float] = {}  # when each line was last recorded
        self.shards: dict[tuple[str, str], Shard] = {}  # latest handle by executor and key
        self.threads: set[str] = set()

    def record(self, executor: str, event: str, shard: Shard) -> None:
        line = (executor, event, shard.key)
        self.lines.append(line)
        self.at[line] = time.monotonic()
        self.shards[executor, shard.key] = shard
        self.threads.add(threading.current_thread().name)

    def of(self, key: str) -> list[tuple[str, str]]:
        """Return the executor and callback name of each callback for this shard, in order."""
        return [(executor, event) for executor, event, shard_key in self.lines if shard_key == key]

    def executor(self, endpoints: list[str], namespace: str, name: str, **options: Any) -> Executor:
        """Create an executor that records its callbacks here."""

        async def start(shard: Shard) -> None:
            self.record(name, "start", shard)

        async def stop(shard: Shard) -> None:
            self.record(name, "stop", shard)

        options.setdefault("host", f"host-{name}")
        options.setdefault("address", f"{name}:80")
        # Most tests leave no executor to hand off to, so do not wait long.
        options.setdefault("leave_timeout_s", 0.5)
        return Executor(
            endpoints,
            namespace=namespace,
            name=name,
            on_start=options.pop("on_start", start),
            on_stop=options.pop("on_stop", stop),
            **options,
        )


async def noop(_shard: Shard) -> None:
    """A callback that does nothing."""
