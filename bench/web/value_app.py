"""An application with values of `VALUE_BYTES` in a `SqlStore`, which reports its own pauses.

It responds before the save.
"""

import gc
import os
import time
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from fastapi import FastAPI, Request

from bench.web.apps import stored_app, with_probes

_ITEM_BYTES: Final = 100


@dataclass(slots=True)
class Pauses:
    """The longest pauses since the last report, in seconds."""

    collection_s: float = 0.0


class PauseWatch:
    """Times the pauses of this process."""

    def __init__(self) -> None:
        self._longest = Pauses()
        self._collection_began_at = 0.0
        gc.callbacks.append(self._on_collection)

    def report(self) -> Pauses:
        """Return the longest pauses since the last call."""
        longest, self._longest = self._longest, Pauses()
        return longest

    def _on_collection(self, phase: str, _details: object) -> None:
        if phase == "start":
            self._collection_began_at = time.monotonic()
        else:
            pause_s = time.monotonic() - self._collection_began_at
            self._longest.collection_s = max(self._longest.collection_s, pause_s)


def new_value(size_bytes: int) -> dict[str, Any]:
    """Return a value whose JSON has about this size.

    Each item contains a list, because the garbage collector skips a dict of strings and numbers.
    """
    items = [
        {
            "id": 100_000 + index,
            "title": f"Item number {index:06} of this list",
            "price": 19.99,
            "quantity": 0,
            "tags": ["offer"],
        }
        for index in range(size_bytes // _ITEM_BYTES)
    ]
    return {"count": 0, "items": items}


def stored_values() -> FastAPI:
    """`POST /count/KEY` changes a value, and `GET` only reads its count."""
    # Decoded values share no strings or numbers, like those that are loaded from a database.
    packed = msgspec.msgpack.encode(new_value(int(os.environ["VALUE_BYTES"])))
    limits = {"respond_before_save": True, "max_bytes": 64 << 20}
    app, watch = stored_app(lambda: msgspec.msgpack.decode(packed), **limits), PauseWatch()

    @app.api_route("/count/{name}", methods=["GET", "POST"], response_model=None)
    async def use(name: str, request: Request) -> object:
        value = request.state.shard_state
        if request.method == "POST":
            value["count"] += 1
        return {"name": name, "count": value["count"], "worker": os.getpid()}

    @app.post("/pauses", response_model=None)
    async def pauses(*, collect: bool = False) -> Pauses:
        if collect:
            gc.collect()
        return watch.report()

    return with_probes(app)
