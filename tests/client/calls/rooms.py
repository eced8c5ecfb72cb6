"""A service of rooms, whose lines can be followed or taken, with each kind of `state`."""

import asyncio
import contextlib
import copy
from collections import Counter, defaultdict

from shard_coordinator import Method, Stored, Stream

say = Method[str, None]("say")
lines = Stream[int, str]("lines", read_only=True, resume=lambda seen, _: seen + 1)

FORMS = ("store", "generator", "use")


class Rooms:
    """A save takes `save_s`, and waits while `is_up` is clear. `counts` has what has happened."""

    def __init__(self, fleet, form="store", **limits):
        self.fleet, self.form, self.limits = fleet, form, limits
        self.rows, self.counts, self.save_s = {}, Counter(), 0.3
        self.is_up, self._changed = asyncio.Event(), defaultdict(asyncio.Event)
        self.is_up.set()
        self.stores = {}

    async def _load(self, _shard, key):
        return copy.copy(self.rows.get(key, []))

    async def _save(self, shard, key, value):
        await asyncio.sleep(self.save_s)
        await self.is_up.wait()
        if shard.may_save():
            self.rows[key] = copy.copy(value)

    def notify(self, shard):
        self._changed.pop(shard, asyncio.Event()).set()

    async def change(self, shard):
        await self._changed[shard].wait()

    async def add(self, name, *, more=lambda _executor, _opened: None, **options):
        """`more` registers further handlers. `opened(shard)` gives them the `StoredValue`."""
        store, held = Stored(self._load, self._save, **{"save_within_s": 5} | self.limits), {}

        async def generator(shard):
            async with store.open(shard), contextlib.AsyncExitStack() as stack:
                if self.form == "generator":
                    held[shard] = await stack.enter_async_context(store.use(shard))
                yield

        def opened(shard):
            if self.form == "use":
                return store.use(shard)
            return contextlib.nullcontext(held.get(shard) or store.held(shard))

        state = store if self.form == "store" else generator
        executor = self.fleet.executor(name, state=state, **options)
        self.stores[name] = opened

        @executor.serve(say)
        async def on_say(shard, line):
            async with opened(shard) as stored:
                stored.value.append(line)
                self.notify(shard)

        @executor.serve(lines)
        async def on_lines(shard, seen):
            self.counts["opened"] += 1
            try:
                async with opened(shard) as stored:
                    while True:
                        while seen >= len(stored.value):
                            await self.change(shard)
                        yield stored.value[seen]
                        seen += 1
            finally:
                self.counts["closed"] += 1

        more(executor, opened)
        return await self.fleet.enter(executor)

    async def append_unawaited(self, name, key, line):
        """Change a room as a task would, without waiting for the save."""
        shard = self.fleet.executors[name].owned(key)
        async with self.stores[name](shard) as stored:
            stored.value.append(line)
        self.notify(shard)


def read(fleet, key, stream, request, pause_s=0, **options):
    """Return a list that a task fills with the items, and then with the name of any error."""

    async def fill():
        try:
            async for item in fleet.router.stream(key, stream, request, **options):
                items.append(item)
                await asyncio.sleep(pause_s)
        except Exception as error:  # noqa: BLE001
            items.append(type(error).__name__)

    items = []
    fleet.stack.callback(asyncio.create_task(fill()).cancel)
    return items
