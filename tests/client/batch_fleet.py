"""Executors that receive batches, over a network that a test can break."""

import asyncio
import contextlib
import json
from collections import Counter, defaultdict

from shard_coordinator import Misdirected


class BatchFleet:
    """Each executor's address is its name. Batches and receipts travel as JSON."""

    def __init__(self, cluster, stack):
        self.executors = {}
        self.handled = defaultdict(list)  # by key: each executor and the items that it handled
        self.sent = []  # the address and keys of each batch
        self.rejected = 0
        self.unreachable = set()
        self.start_s, self.stop_s = defaultdict(float), defaultdict(float)  # by key
        self.errors = {}  # by key: what its handler raises
        self._cluster, self._stack = cluster, stack

    async def start(self, *names):
        for name in names:
            executor = self._cluster.executor(
                name,
                address=name,
                on_start=lambda shard: asyncio.sleep(self.start_s[shard.key]),
                on_stop=lambda shard: asyncio.sleep(self.stop_s[shard.key]),
            )
            self.executors[name] = await self._stack.enter_async_context(executor)

    def handler(self, name):
        async def handle(shard, items):
            assert self.executors[name].running()[shard.key] == shard.epoch
            self.handled[shard.key].append((name, items))
            await asyncio.sleep(0.001)
            if shard.key in self.errors:
                raise self.errors[shard.key]

        return handle

    async def send(self, address, batch):
        self.sent.append((address, list(batch)))
        await asyncio.sleep(0.001)
        if address in self.unreachable:
            raise Misdirected("connection refused")
        receipt = await self.executors[address].receive(as_json(batch), self.handler(address))
        self.rejected += len(batch) - len(receipt)
        return as_json(receipt)

    def crash(self, name):
        self.unreachable.add(name)
        self._cluster.cut(name)

    def times_handled(self):
        return Counter({key: len(calls) for key, calls in self.handled.items()})


@contextlib.asynccontextmanager
async def batch_fleet(cluster, *names):
    async with contextlib.AsyncExitStack() as stack:
        fleet = BatchFleet(cluster, stack)
        await fleet.start(*names)
        yield fleet
        for name in fleet.unreachable:
            cluster.heal(name)


def as_json(value):
    return json.loads(json.dumps(value))


def outcomes(result):
    """Return the name of each key's outcome, and check that no key has two."""
    pairs = [(key, name) for name in result.__slots__ for key in getattr(result, name)]
    assert len(dict(pairs)) == len(pairs)
    return dict(pairs)
