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

from shard_coordinator import Executor, Method, Operator, Router, Shard, Unavailable, shard_for
from shard_coordinator.examples.frontend import Arguments, main, serving, until_signalled

NAMESPACE: Final = "limits"
SHARDS: Final = 64
BURST: Final = 10.0
PER_S: Final = 1.0
CALLERS_MAX: Final = 100_000
"""Buckets per shard. The least recently used ones are evicted."""

take: Final = Method[str, float | None]("take")

type Buckets = OrderedDict[str, tuple[float, float]]
"""Each caller's tokens, and the time at which it had them."""


async def open_buckets(_shard: Shard) -> AsyncGenerator[Buckets]:
    """Keep a shard's buckets while this process owns it."""
    yield OrderedDict()


async def on_take(shard: Shard, caller: str, state: Buckets) -> float | None:
    """Take a token and return how many remain, or None if the bucket is empty."""
    shard.add_load()  # rejected requests are load too
    now = time.monotonic()
    tokens, at = state.pop(caller, (BURST, now))
    tokens = min(BURST, tokens + (now - at) * PER_S)
    is_allowed = tokens >= 1.0
    state[caller] = (tokens - 1.0 if is_allowed else tokens, now)
    if len(state) > CALLERS_MAX:
        state.popitem(last=False)
    return tokens - 1.0 if is_allowed else None


async def run(options: Arguments) -> None:
    """Serve until SIGTERM or SIGINT."""

    async def post(request: web.Request) -> web.Response:
        caller = request.match_info["caller"]
        key = shard_for(caller, SHARDS)
        try:
            left = await router.ask(key, take, caller)
        except Unavailable as error:
            return web.Response(status=503, text=str(error), headers={"Retry-After": "1"})
        return web.json_response({"shard": key, "left": left}, status=429 if left is None else 200)

    endpoints = options.endpoints
    async with Operator(endpoints) as operator:
        await operator.create_namespace(NAMESPACE, kind="fixed", shard_count=SHARDS)
    router = Router(endpoints, namespace=NAMESPACE)
    executor = Executor(endpoints, namespace=NAMESPACE, name=options.name, state=open_buckets)
    executor.serve(take)(on_take)
    app = web.Application()
    app.router.add_post("/take/{caller}", post)
    async with router, serving(app, options.port) as address, executor:
        await until_signalled(executor, address)


if __name__ == "__main__":
    main(run, __doc__)
