"""Applications that keep a JSON document of `DOCUMENT_BYTES` per key, as factories for uvicorn.

A request changes one of the document's items, and its count of changes.
"""

import os
from typing import Any, Final

import msgspec
from fastapi import FastAPI, Request

from bench.web.apps import connect_redis, stored_app, with_probes

_ITEM_BYTES: Final = 96
_SAVE_IF_UNCHANGED: Final = """
if (redis.call('HGET', KEYS[1], 'version') or '0') ~= ARGV[1] then return 0 end
redis.call('HSET', KEYS[1], 'version', ARGV[1] + 1, 'json', ARGV[2])
return 1
"""


class Item(msgspec.Struct, gc=False):
    id: int
    title: str
    price: float
    quantity: int
    is_done: bool


class Document(msgspec.Struct, gc=False):
    count: int
    items: list[Item]


def new_document(size_bytes: int) -> bytes:
    """Return a document of about this size, as JSON."""
    items = [
        Item(1000 + index, f"Item number {index:05} of this list", 19.99, 0, is_done=False)
        for index in range(size_bytes // _ITEM_BYTES)
    ]
    return msgspec.json.encode(Document(0, items))


def early_documents() -> FastAPI:
    """Responds first, and has room for all the documents. `SqlStore` saves within a second."""
    return stored_documents(respond_before_save=True, max_bytes=64 << 20)


def stored_documents(**limits: Any) -> FastAPI:
    """Changes the document in memory."""
    default = msgspec.json.decode(new_document(int(os.environ["DOCUMENT_BYTES"])))
    app = stored_app(default=default, **limits)

    @app.post("/count/{name}", response_model=None)
    async def change(name: str, request: Request) -> object:
        document = request.state.shard_state
        document["items"][document["count"] % len(document["items"])]["quantity"] += 1
        document["count"] += 1
        return {"name": name, "count": document["count"], "worker": os.getpid()}

    return with_probes(app)


def redis_documents() -> FastAPI:
    """Reads the document, and writes it back unless its version has changed; then it retries."""
    app, store = FastAPI(), connect_redis()
    default = new_document(int(os.environ["DOCUMENT_BYTES"]))
    save_if_unchanged = store.register_script(_SAVE_IF_UNCHANGED)
    decode, encode = msgspec.json.Decoder(Document).decode, msgspec.json.Encoder().encode

    @app.post("/count/{name}", response_model=None)
    async def change(name: str) -> object:
        while True:
            document = decode(await store.hget(name, "json") or default)
            version = document.count
            document.items[version % len(document.items)].quantity += 1
            document.count += 1
            if await save_if_unchanged([name], [version, encode(document)]):
                return {"name": name, "count": document.count, "worker": os.getpid()}

    return with_probes(app)
