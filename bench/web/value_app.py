"""An application with values of `VALUE_BYTES` in a `SqlStore`, which reports its own pauses.

It responds before the save. With `HAS_NAN`, one number in each value is NaN.
"""

import asyncio
import gc
import math
import os
import time
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from fastapi import FastAPI, Request

from bench.web.apps import stored_app, with_probes

_ITEM_BYTES: Final = 100
_TIMER_S: Final = 0.005


@dataclass(slots=True)
class Pauses:
    """The longest pauses since the last report, in seconds."""

    event_loop_s: float = 0.0
    """By how much a timer was late. A pause can be longer by up to the timer's period."""
    collection_s: float = 0.0


class PauseWatch:
    """Times the pauses of this process."""

    def __init__(self) -> None:
        self._longest = Pauses()
        self._collection_began_at = 0.0
        self._due_at: float | None = None
        gc.callbacks.append(self._on_collection)

    def report(self) -> Pauses:
        """Return the longest pauses since the last call. The first call starts the timer."""
        if self._due_at is None:
            self._on_timer()
        self._note_lateness()
        longest, self._longest, self._due_at = self._longest, Pauses(), time.monotonic()
        return longest

    def _on_timer(self) -> None:
        self._note_lateness()
        self._due_at = time.monotonic() + _TIMER_S
        asyncio.get_running_loop().call_later(_TIMER_S, self._on_timer)

    def _note_lateness(self) -> None:
        if self._due_at is not None:
            late_s = time.monotonic() - self._due_at
            self._longest.event_loop_s = max(self._longest.event_loop_s, late_s)

    def _on_collection(self, phase: str, _details: object) -> None:
        if phase == "start":
            self._collection_began_at = time.monotonic()
        else:
            pause_s = time.monotonic() - self._collection_began_at
            self._longest.collection_s = max(self._longest.collection_s, pause_s)


def new_value(size_bytes: int, *, has_nan: bool = False) -> dict[str, Any]:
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
    if has_nan:
        items[0]["price"] = math.nan
    return {"count": 0, "items": items}


def stored_values() -> FastAPI:
    """`POST /count/KEY` changes a value, and `GET` only reads its count."""
    size_bytes, has_nan = int(os.environ["VALUE_BYTES"]), "HAS_NAN" in os.environ
    # Decoded values share no strings or numbers, like those that are loaded from a database.
    packed = msgspec.msgpack.encode(new_value(size_bytes, has_nan=has_nan))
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
