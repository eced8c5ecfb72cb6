"""Counters in a store that records its calls, and a shard that uses them."""

import asyncio
import contextlib

from shard_coordinator import Stored
from shard_coordinator.fencing import MemoryFence
from tests.client.handles import running_shard


class Store:
    """Counters that start at 0. It records the keys of its loads and of each write."""

    def __init__(self):
        self.values, self.loads, self.writes = {}, [], []
        self.fence = MemoryFence()
        self.delay_s, self.is_down, self.refused = 0.01, False, set()

    async def load(self, shard, key):
        self.loads.append(key)
        await asyncio.sleep(self.delay_s)
        if self.is_down or key == "unknown":
            raise OSError("cannot load")
        self.fence.admit(shard)
        return dict(self.values.get(key, {"count": 0}))

    async def save(self, shard, key, value):
        await self.save_many([(shard, key, value)])

    async def save_many(self, changes):
        self.writes.append([key for _, key, _ in changes])
        await asyncio.sleep(self.delay_s)
        if self.is_down or any(key in self.refused for _, key, _ in changes):
            raise OSError("cannot save")
        for shard, _, _ in changes:
            self.fence.admit(shard)
        self.values.update({key: value for _, key, value in changes})


class DeletingStore(Store):
    async def delete(self, _shard, key):
        await asyncio.sleep(self.delay_s)
        if self.is_down:
            raise OSError("cannot delete")
        self.values.pop(key, None)


class Keys:
    """One open shard."""

    def __init__(self, store, *, in_batches=False, **options):
        options |= {"save_many": store.save_many} if in_batches else {"save": store.save}
        self.stored = Stored(store.load, **{"delete": store.delete} | options)
        self.shard, self.state, self.clock = running_shard()
        self.reports = []
        self.state.on_failure = lambda _shard, text, _cause: self.reports.append(text)

    def use(self, key="k"):
        return self.stored.use(self.shard, key)

    async def add(self, key="k", *, waits=False, after_s=0):
        async with self.use(key) as counter:
            value = counter.value
            await asyncio.sleep(after_s)
            value["count"] += 1
            if waits:
                await counter.save()
            return value["count"]

    @contextlib.asynccontextmanager
    async def request(self, key="k"):
        """Yield what the middleware puts in `request.state`."""
        async with self.stored.borrow(self.shard, key) as stored:
            with stored.for_request(state := {}):
                yield state


@contextlib.asynccontextmanager
async def opened(store, **options):
    keys = Keys(store, **options)
    async with keys.stored.open(keys.shard):
        yield keys
