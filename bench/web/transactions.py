"""Compares `stored.transaction()` with PostgreSQL's transactions, and with changes in place."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from statistics import median
from typing import Any, Final

import msgspec

from bench.samples import Samples
from bench.web.comparison import Comparison, Side
from bench.web.document_apps import new_document
from bench.web.servers import STORED_COUNTER, App
from bench.web.sizes import Sizes
from bench.web.stores import Store
from bench.web.traffic import Increments
from shard_coordinator.stored import SqlStore, StoredValue
from tests.client.handles import running_shard
from tests.rig.web_servers import WAIT_S, Servers

_VALUE_BYTES: Final = 1_000_000
_ORDER_BYTES: Final = 70
_CHANGES_PER_ROUND: Final = 15

_PLAIN: Final = Side(STORED_COUNTER._replace(store=Store.POSTGRESQL), "plain POST")
_BLOCK: Final = Side(_PLAIN.app._replace(factory="commit_apps:transaction_counter"), "block")
_ROW_LOCK: Final = Side(App("commit_apps:row_lock_counter", store=Store.POSTGRESQL), "row lock")
_SAVED: Final = partial(Increments, saved_within_s=0)

COMPARISONS: Final = {
    "transaction": Comparison("Many keys", _BLOCK, _ROW_LOCK, _SAVED),
    "transaction-hot": Comparison("One hot key", _BLOCK, _ROW_LOCK, partial(_SAVED, key_count=1)),
    "transaction-plain": Comparison(
        "100 callers, one key", _BLOCK, _PLAIN, partial(_SAVED, key_count=1, caller_count=100)
    ),
}


async def measure_large_values(launcher: Servers, sizes: Sizes, samples: Samples) -> None:
    """Measure the event loop's CPU time for one saved change, with a block and without."""
    values = {
        "1 MB of flat records": msgspec.json.decode(new_document(_VALUE_BYTES)),
        "1 MB of small nested records": _orders(),
    }
    for number, (row, value) in enumerate(values.items()):
        store = SqlStore(launcher.folder / f"{number}.db", default=value, timeout_s=WAIT_S)
        shard = running_shard().shard
        async with store.open(shard), store.use(shard, "value") as stored:
            for _ in range(sizes.rounds):
                save_s = await _cpu_s(partial(_change_in_place, stored))
                block_s = await _cpu_s(partial(_change_in_block, stored))
                samples.add(row, "Block ÷ save", block_s / save_s)
                samples.add(row, "Block", block_s, "s")
                samples.add(row, "Save", save_s, "s")
            if stored.value["count"] != 2 * sizes.rounds * _CHANGES_PER_ROUND:
                raise RuntimeError(f"the count is {stored.value['count']}")


def _orders() -> dict[str, Any]:
    orders = {
        f"order{number}": {"seat": f"S{number}", "price": number, "state": "paid", "tags": ["a"]}
        for number in range(_VALUE_BYTES // _ORDER_BYTES)
    }
    return {"count": 0, "items": orders}


def _change(value: dict[str, Any]) -> None:
    value["count"] += 1
    items = value["items"]
    items[next(iter(items)) if isinstance(items, dict) else 0]["price"] = value["count"]


async def _change_in_place(stored: StoredValue[Any]) -> None:
    _change(stored.value)
    await stored.save()


async def _change_in_block(stored: StoredValue[Any]) -> None:
    async with stored.transaction() as value:
        _change(value)


async def _cpu_s(change: Callable[[], Awaitable[None]]) -> float:
    times_s = []
    for _ in range(_CHANGES_PER_ROUND):
        began_at = time.thread_time()
        await change()
        times_s.append(time.thread_time() - began_at)
    return median(times_s)
