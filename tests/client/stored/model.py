"""Runs random uses of a `Stored` from a seed, and checks them against the database's history.

Each value is a list of unique numbers, and each use appends one. An outside edit replaces the list
with one negative number. Uses are cancelled at a random `await`. Keys are dropped all the time, and
the shard moves, sometimes while its former owner goes on.

- An awaited number is in the history when its save returns.
- Each write extends the stored list, so none loses a number, overwrites an edit, or writes a value
  that was never loaded.
- A number that was deleted is neither written nor served again.
- Any other acknowledged number is saved, unless a loss was reported for its key.
"""

import asyncio
import contextlib
import itertools
import random
import types
from typing import NamedTuple

from shard_coordinator import ShardCoordinatorError
from tests.client.handles import running_shard

KEYS = ("a", "b", "c")
LIMITS = {"save_within_s": 0.1, "idle_s": 0.05, "max_keys": 2}
NEEDED = ("awaited", "deleted", "reloaded", "cancelled", "moves", "jobs", "faults")


class Version(NamedTuple):
    """One row of the history. `numbers` is None for a deletion."""

    key: str
    numbers: list[int] | None


class InjectedError(ConnectionError):
    pass


@types.coroutine
def cancelled_at(step, coroutine):
    """Run the coroutine, and cancel the task when it suspends for this time."""
    error = None
    for count in itertools.count():
        try:
            awaited = coroutine.send(None) if error is None else coroutine.throw(error)
        except StopIteration:
            return
        if count == step:
            asyncio.current_task().cancel()
        try:
            error = None
            yield awaited
        except asyncio.CancelledError as cancellation:
            error = cancellation


class Owner:
    """A process that runs the shard."""

    def __init__(self, stored, epoch, on_report):
        self.stored, self.opened = stored, contextlib.AsyncExitStack()
        self.shard, state, _ = running_shard(epoch=epoch)
        state.on_failure = lambda _shard, text, _cause: on_report(text)


class Model:
    """`database` has `new_store()`, `history()`, `disturb(rng, numbers)`, `heal()` and `counts`."""

    def __init__(self, database, seed, *, pause_s):
        self.database, self.rng, self.pause_s = database, random.Random(seed), pause_s
        self.counts = database.counts
        self.numbers, self.epochs = itertools.count(1), itertools.count(1)
        self.unsaved_ok = set()  # numbers that may be lost
        self.acknowledged = {key: set() for key in KEYS}
        self.appended = {key: set() for key in KEYS}
        self.deleting = []  # whole values, because others may append until the deletion ends
        self.deleted = {}  # by number, the length of the history when its deletion returned

    async def run(self, steps):
        async with asyncio.TaskGroup() as self.tasks:
            await self.start_owner()
            while (steps := steps - 1) > 0 or not all(self.counts[name] for name in NEEDED):
                self.step()
                await self.pause()
                if self.rng.random() < 0.02:
                    await self.move()
            self.database.heal()
            await self.stop(self.owner, 0)
        self.check_history()

    async def pause(self):
        await asyncio.sleep(self.rng.choice([0, 0, 1, 1, 2, 10]) * self.pause_s)

    def step(self):
        rng, key = self.rng, self.rng.choice(KEYS)
        owner = rng.choice([self.owner] * 9 + [self.former])
        step = rng.randrange(8) if rng.random() < 0.25 else None
        self.tasks.create_task(self.request(owner, key, step))
        self.database.disturb(rng, self.numbers)
        if rng.random() < 0.03:  # as `asyncio.run` does when it ends
            for cache in owner.stored._caches.values():
                reads = [read.task for read in cache.loader._reads.values()]
                for task in [*reads, *cache.saver.queue._writers]:
                    task.cancel()

    async def start_owner(self):
        owner = Owner(self.database.new_store(), next(self.epochs), self.record_report)
        await owner.opened.enter_async_context(owner.stored.open(owner.shard))
        self.former, self.owner = getattr(self, "owner", owner), owner

    async def move(self):
        self.counts["moves"] += 1
        if self.rng.random() < 0.5:
            await self.stop(self.owner, 0)
        else:  # it does not know yet that it has lost the shard
            self.tasks.create_task(self.stop(self.owner, 30 * self.pause_s))
        await self.start_owner()

    async def stop(self, owner, delay_s):
        await asyncio.sleep(delay_s)
        try:
            await owner.opened.aclose()
        except ShardCoordinatorError as error:
            self.record_report(str(error))

    def record_report(self, text):
        for key in KEYS:
            if repr(key) in text and "is not saved" not in text.partition(":")[0]:
                self.unsaved_ok |= self.appended[key]

    async def request(self, owner, key, step):
        try:
            await cancelled_at(step, self.use(owner, key))
        except asyncio.CancelledError:
            if step is None:
                raise
            asyncio.current_task().uncancel()
            self.counts["cancelled"] += 1
        except ShardCoordinatorError, InjectedError, TimeoutError:
            self.counts["errors"] += 1

    def append(self, key, value):
        value.append(number := next(self.numbers))
        self.appended[key].add(number)
        return number

    async def use(self, owner, key):
        rng, deleted_before = self.rng, set(self.deleted)
        async with owner.stored.use(owner.shard, key) as stored:
            if owner is self.owner:
                assert not deleted_before.intersection(stored.value), "a deleted value is served"
            await self.pause()
            if rng.random() < 0.1:
                await stored.reload()
                self.counts["reloaded"] += 1
            if rng.random() < 0.08:
                await self.delete(stored)
            number = self.append(key, stored.value)
            if rng.random() < 0.4:
                await stored.save()
                self.counts["awaited"] += 1
                assert number in self.written(), "an awaited write is lost"
            elif rng.random() < 0.1:
                cache = owner.stored._open_cache(owner.shard)
                handle = cache.memory.handle_of(stored._use.entry)
                self.tasks.create_task(self.job(handle, key, stored.value))
        self.acknowledged[key].add(number)

    async def job(self, shard, key, value):
        """Change the value inside `in_use()`, often after the key was dropped."""
        await asyncio.sleep(self.rng.choice([0, 0.3]))
        with contextlib.suppress(ShardCoordinatorError):
            with shard.in_use():
                await self.pause()
                number = self.append(key, value)
            self.acknowledged[key].add(number)
            self.counts["jobs"] += 1

    async def delete(self, stored):
        self.deleting.append(value := stored.value)
        await stored.delete()
        self.counts["deleted"] += 1
        self.deleted = dict.fromkeys(value, len(self.database.history())) | self.deleted
        await stored.reload()

    def written(self):
        return {number for _, numbers in self.database.history() for number in numbers or ()}

    def check_history(self):
        stored, removed = {key: [] for key in KEYS}, set()
        for place, (key, numbers) in enumerate(self.database.history()):
            is_edit = numbers is not None and len(numbers) == 1 and numbers[0] < 0
            if numbers is None or is_edit:
                removed.update(set(stored[key]).difference(numbers or ()))
            else:
                assert numbers[: len(stored[key])] == stored[key], "a write loses saved numbers"
            for number in numbers or ():
                assert number not in removed, "a removed value has returned"
                assert self.deleted.get(number, place + 1) > place, "a deleted value has returned"
            stored[key] = numbers or []
        excused = self.written() | self.unsaved_ok | set(itertools.chain(*self.deleting))
        for key in KEYS:
            assert not self.acknowledged[key] - excused, "a change is lost without a report"
