"""A distributed rate limiter that keeps each caller's token bucket in exactly one process.

    python -m shard_coordinator.examples.rate_limiter --name a --port 8001
    curl -X POST http://127.0.0.1:8001/take/alice

Callers are numerous and cheap, so they are hashed into the 64 shards of a fixed namespace. Any
process accepts any request. Buckets restart full after a move, which is harmless for a rate
limiter, so it needs no storage or fencing.
"""

import time
from collections import OrderedDict
from collections.abc import AsyncGenerator
from typing import Final

from aiohttp import web

from shard_coordinator import Executor, Operator, Router, Shard, shard_for
from shard_coordinator.examples.frontend import (
    FINISH_TIMEOUT_S,
    Arguments,
    Frontend,
    main,
    serving,
    until_signalled,
)

NAMESPACE: Final = "limits"
SHARDS: Final = 64
BURST: Final = 10.0
PER_S: Final = 1.0
CALLERS_MAX: Final = 100_000
"""Buckets per shard. The least recently used ones are evicted."""


class Buckets:
    """The token buckets of this process's shards."""

    def __init__(self) -> None:
        self._by_shard: dict[str, OrderedDict[str, tuple[float, float]]] = {}

    async def run(self, shard: Shard) -> AsyncGenerator[None]:
        """Keep a shard's buckets while this process owns it."""
        self._by_shard[shard.key] = OrderedDict()
        yield
        del self._by_shard[shard.key]

    def take(self, shard: Shard, caller: str, now: float) -> float | None:
        """Take a token and return how many remain, or None if the bucket is empty."""
        shard.add_load()  # rejected requests are load too
        buckets = self._by_shard[shard.key]
        tokens, at = buckets.pop(caller, (BURST, now))
        tokens = min(BURST, tokens + (now - at) * PER_S)
        is_allowed = tokens >= 1.0
        buckets[caller] = (tokens - 1.0 if is_allowed else tokens, now)
        if len(buckets) > CALLERS_MAX:
            buckets.popitem(last=False)
        return tokens - 1.0 if is_allowed else None


class Limiter:
    """One process of the limiter."""

    def __init__(self, name: str) -> None:
        self._frontend: Final = Frontend(name)
        self._buckets: Final = Buckets()

    async def take(self, request: web.Request) -> web.Response:
        """POST /take/CALLER."""
        caller = request.match_info["caller"]

        async def here(shard: Shard) -> web.Response:
            left = self._buckets.take(shard, caller, time.monotonic())
            status = 429 if left is None else 200
            return web.json_response({"shard": shard.key, "left": left}, status=status)

        return await self._frontend.serve(request, shard_for(caller, SHARDS), here)

    async def run(self, options: Arguments) -> None:
        """Serve until SIGTERM or SIGINT."""
        async with Operator(options.endpoints) as operator:
            await operator.create_namespace(NAMESPACE, kind="fixed", shard_count=SHARDS)
        app = web.Application()
        app.router.add_post("/take/{caller}", self.take)
        async with serving(app, options.port) as address:
            executor = Executor(
                options.endpoints,
                namespace=NAMESPACE,
                name=options.name,
                address=address,
                finish_timeout_s=FINISH_TIMEOUT_S,
            )
            executor.shard(self._buckets.run)
            async with self._frontend.open(
                executor, Router(options.endpoints, namespace=NAMESPACE), address
            ):
                await until_signalled(executor, address)


if __name__ == "__main__":
    main(lambda options: Limiter(options.name).run(options), __doc__)
