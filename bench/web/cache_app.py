"""An application whose `SqlStore` keeps up to `MAX_BYTES` of values of the kind `VALUE_KIND`."""

import os
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec
from fastapi import FastAPI, Request

from bench.web.apps import stored_app, with_probes
from bench.web.value_app import new_value

VALUE_BYTES: Final = 200_000


class Kind(NamedTuple):
    label: str
    new_items: Callable[[], Any]
    """Returns about `VALUE_BYTES` of JSON."""


def _rows() -> list[dict[str, Any]]:
    numbers = range(10_000, 10_000 + VALUE_BYTES // 48)
    return [{"id": number, "name": f"row-{number}", "score": number + 0.5} for number in numbers]


KINDS: Final = {
    "text": Kind("One long ASCII text", lambda: "x" * VALUE_BYTES),
    "messages": Kind(
        "Messages: objects with a text of 200 characters",
        lambda: [{"user": "ann", "text": "x" * 200}] * (VALUE_BYTES // 225),
    ),
    "numbers": Kind("A list of numbers such as 123.45", lambda: [123.45] * (VALUE_BYTES // 7)),
    "records": Kind(
        "Records of five fields, one of them a list", lambda: new_value(VALUE_BYTES)["items"]
    ),
    "rows": Kind("Rows of three short fields", _rows),
    "pairs": Kind(
        "Pairs of numbers, such as `[412,305]`", lambda: [[412, 305]] * (VALUE_BYTES // 10)
    ),
}


def cached_values() -> FastAPI:
    """`POST /count/KEY` changes a value."""
    # Decoded values share no strings or numbers, like those that are loaded from a database.
    text = msgspec.json.encode({"count": 0, "items": KINDS[os.environ["VALUE_KIND"]].new_items()})
    max_bytes = int(os.environ["MAX_BYTES"])
    # Unsaved values stay above the limit, so responding first is the worse case.
    app = stored_app(
        lambda: msgspec.json.decode(text), max_bytes=max_bytes, respond_before_save=True
    )

    @app.post("/count/{name}", response_model=None)
    async def count(name: str, request: Request) -> object:
        value = request.state.shard_state
        value["count"] += 1
        return {"name": name, "count": value["count"], "worker": os.getpid()}

    return with_probes(app)
