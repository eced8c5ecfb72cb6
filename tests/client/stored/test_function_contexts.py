"""A store's function keeps its connection in a context variable, but not the last tenant."""

import contextvars
import dataclasses
import io
import sqlite3
import uuid

import pytest

from shard_coordinator import Executor, Stored
from shard_coordinator.testing import LocalCluster

variable = contextvars.ContextVar("variable", default=None)


@dataclasses.dataclass(slots=True)
class Record:
    value: object


class Row:
    def __init__(self, key):
        self.key, self.state, self.itself = key, object(), self


class Lazy:
    __slots__ = ("target",)

    def __getattr__(self, name):
        raise LookupError(name)


async def load_and_save_three_shards(kind, note):
    calls = []

    def plain(shard, *_):
        note(shard)
        calls.append(shard)
        return []

    async def on_loop(shard, *_):
        return plain(shard)

    function = plain if kind == "plain" else on_loop
    store = Stored(function, function, concurrency=1)
    async with (
        LocalCluster(shard_count=3) as cluster,
        Executor(cluster.endpoints, namespace="test", state=store) as executor,
    ):
        await cluster.until(lambda: len(executor.running()) == 3)
        for key in executor.running():
            executor.state(executor.owned(key)).append("change")
        await cluster.until(lambda: len(calls) == 6)


@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize("form", ["text", "dict", "row", "lazy"])
async def test_each_call_begins_without_the_last_tenant(kind, form):
    seen = []

    def note(shard):
        seen.append(variable.get())
        record = {"key": shard.key, "shard": shard, "user": Record([uuid.uuid4(), None])}
        variable.set(
            {"text": shard.key, "dict": record, "row": Row(shard.key), "lazy": Lazy()}[form]
        )

    await load_and_save_three_shards(kind, note)
    assert seen == [None] * 6


# Each async `load` has a task of its own, so only the saves can share a connection.
@pytest.mark.parametrize(("kind", "count"), [("plain", 1), ("async", 4)])
@pytest.mark.parametrize(
    "wrap", [Record, Row, lambda one: Record({"db": one})], ids=["slots", "object", "nested"]
)
async def test_a_connection_is_reused(kind, count, wrap):
    connections = []

    def connect_once(_shard):
        if variable.get() is None:
            connections.append(sqlite3.connect(":memory:", check_same_thread=False))
            variable.set(wrap(connections[-1]))

    await load_and_save_three_shards(kind, connect_once)
    for connection in connections:
        connection.close()
    assert len(connections) == count


async def test_a_connection_that_was_given_up_does_not_come_back():
    seen = []

    def connect_or_give_up(_shard):
        seen.append(variable.get() is not None)
        variable.set(None if seen[-1] else io.StringIO())

    await load_and_save_three_shards("plain", connect_or_give_up)
    assert seen == [False, True] * 3
