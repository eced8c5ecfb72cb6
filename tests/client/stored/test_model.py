"""The model test for a `Stored` with fenced functions, on virtual time. Set SEEDS for more."""

import asyncio
import os
import random
from collections import Counter

import pytest

from shard_coordinator import Stored
from shard_coordinator.fencing import MemoryFence
from tests.client.stored.model import LIMITS, InjectedError, Model, Version


class Database:
    """A dict whose calls are slow, and fail before or after they take effect."""

    def __init__(self, seed):
        self.rng, self.counts, self.in_batches = random.Random(-seed), Counter(), seed % 2
        self.values, self.versions, self.fence = {}, [], MemoryFence()
        self.failure_ratio = 0.05

    def new_store(self):
        save = {"save_many": self.save_many} if self.in_batches else {"save": self.save}
        return Stored(self.load, **save, delete=self.delete, fenced=True, timeout_s=1, **LIMITS)

    def history(self):
        return self.versions

    def disturb(self, rng, numbers):
        """Without row versions, nothing protects an outside edit."""

    def heal(self):
        self.failure_ratio = 0

    async def travel(self):
        await asyncio.sleep(self.rng.choice([0, 0.001, 0.01, 0.05] * 10 + [1.5]))
        if self.rng.random() < self.failure_ratio:
            self.counts["faults"] += 1
            raise InjectedError

    async def load(self, shard, key):
        await self.travel()
        self.fence.admit(shard)
        value = list(self.values.get(key) or ())
        await self.travel()
        return value

    async def save(self, shard, key, value):
        await self.save_many([(shard, key, value)])

    async def save_many(self, changes):
        await self.travel()
        for shard, _, _ in changes:
            self.fence.admit(shard)
        for _, key, value in changes:
            self.values[key] = value
            self.versions.append(Version(key, value))
        await self.travel()

    async def delete(self, shard, key):
        await self.save(shard, key, None)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "20"))))
@pytest.mark.usefixtures("virtual_time")
async def test_random_uses_lose_nothing(seed):
    await Model(Database(seed), seed, pause_s=0.02).run(steps=400)
