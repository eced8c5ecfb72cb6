"""The executors that receive the messages of the benchmark: `message_ends NAMESPACE NAME`."""

import os
import sys
import time
from typing import Final

import uvloop

from shard_coordinator import Executor, Method, Shard, SqlStore
from shard_coordinator.stored import StoredValue

TICK_S: Final = 0.2

count: Final = Method[None, None]("count", once=True)
send_count: Final = Method[float, None]("send_count", once=True)
"""Sends its own key a `count` after so many seconds."""
tick: Final = Method[float, None]("tick", once=True)
"""Takes the Unix time at which it was due, and sets the next timer."""
stop_ticks: Final = Method[None, float]("stop_ticks", once=True)
"""Returns how late the latest tick has been."""

type Stored = StoredValue[dict[str, float]]


async def serve(namespace: str, name: str) -> None:
    store = SqlStore(os.environ["STORE_URL"], table=namespace, default={"count": 0, "late_s": 0.0})
    executor = Executor(namespace=namespace, name=name, state=store, idle_timeout_s=60)

    @executor.serve(count)
    async def on_count(_shard: Shard, _request: None, state: dict[str, float]) -> None:
        state["count"] += 1

    @executor.serve(send_count)
    async def on_send_count(shard: Shard, after_s: float, stored: Stored) -> None:
        stored.send(shard.key, count, None, after=after_s)

    @executor.serve(tick)
    async def on_tick(shard: Shard, due_at: float, stored: Stored) -> None:
        now = time.time()
        stored.value["late_s"] = max(stored.value["late_s"], now - (due_at or now))
        stored.value["due_at"] = now + TICK_S
        stored.send(shard.key, tick, now + TICK_S, after=TICK_S, name="tick")

    @executor.serve(stop_ticks)
    async def on_stop_ticks(_shard: Shard, _request: None, stored: Stored) -> float:
        stored.cancel("tick")
        return max(stored.value["late_s"], time.time() - stored.value["due_at"])

    async with executor:
        await executor.run_until_signalled()


if __name__ == "__main__":
    uvloop.run(serve(*sys.argv[1:]))
