"""A web service that loads each requested document, as one uvicorn factory for each system."""

import functools
from collections.abc import AsyncIterator
from typing import Any, Final

from fastapi import FastAPI, Request

from bench.web.apps import with_probes
from shard_coordinator import Shard
from shard_coordinator.asgi import ShardMiddleware

LIMIT_MIB: Final = 400
_ROW_COUNT: Final = 20_000


def load_document(key: str) -> list[dict[str, object]]:
    """Return rows that take about 1 MB as JSON."""
    return [{"id": row, "name": f"{key}-row-{row}", "score": row / 2} for row in range(_ROW_COUNT)]


def hashing() -> FastAPI:
    """No middleware: the worker keeps each document that it has loaded."""
    app, cached_document = FastAPI(), functools.cache(load_document)

    @app.get("/documents/{key}")
    async def read(key: str) -> int:
        return len(cached_document(key))

    return with_probes(app)


def default(**options: Any) -> FastAPI:
    """Each document is a shard, which ends after ten minutes without a request."""

    async def document(shard: Shard) -> AsyncIterator[object]:
        yield load_document(shard.key)

    app = FastAPI()
    app.add_middleware(
        ShardMiddleware,
        namespace="documents",
        key="/documents/{key}",
        state=document,
        idle_timeout_s=600,
        **options,
    )

    @app.get("/documents/{_key}")
    async def read(_key: str, request: Request) -> int:
        return len(request.state.shard_state)

    return with_probes(app)


def limit() -> FastAPI:
    return default(memory_limit=f"{LIMIT_MIB}Mi")
