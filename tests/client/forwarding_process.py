"""A process of a service that uses a `Switchboard`."""

import asyncio
import contextlib
from typing import NamedTuple

from shard_coordinator import Switchboard
from tests.client.callback_log import noop


class Result(NamedTuple):
    process_name: str
    epoch: int


class Process:
    """One process of a service, which handles requests or forwards them to its peers."""

    def __init__(self, name, executor, router, peers_by_address):
        self.name = name
        self.executor = executor
        self.switchboard = Switchboard(executor, router)
        self.peers_by_address = peers_by_address
        self.forward_count = 0

    async def handle(self, shard):
        assert shard.may_act()
        return Result(self.name, shard.epoch)

    async def forward(self, owner):
        self.forward_count += 1
        await asyncio.sleep(0.001)
        peer = self.peers_by_address[owner.address]
        return await peer.handle(await peer.switchboard.owned(owner.key))

    async def call(self, key, **options):
        return await self.switchboard.call(key, self.handle, self.forward, **options)

    async def served_by(self, key, **options):
        """Send a request, and return the name of the process that served it."""
        return (await self.call(key, **options)).process_name


@contextlib.asynccontextmanager
async def process_starter(cluster):
    """Yield a function that starts a `Process`, whose shards each take `start_s` to start."""
    peers_by_address = {}

    async def start(name, start_s=0.0):
        async def start_shard(_shard):
            await asyncio.sleep(start_s)

        address = f"{name}:80"
        executor = cluster.executor(name, address=address, on_start=start_shard, on_stop=noop)
        await stack.enter_async_context(executor)
        router = await stack.enter_async_context(cluster.router())
        await router.ready(timeout_s=5)
        peers_by_address[address] = Process(name, executor, router, peers_by_address)
        return peers_by_address[address]

    async with contextlib.AsyncExitStack() as stack:
        yield start
