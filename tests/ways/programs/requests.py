"""Requests that reach an executor through the program's own server, or through a `Switchboard`."""

import asyncio

from shard_coordinator import Misdirected
from tests.ways.bodies import HUNG_S
from tests.ways.programs.base import Program
from tests.ways.stops import SENDER

TIMEOUT_S = 2 * HUNG_S
"""The callers never give up first."""


class InUse(Program):
    """The server finds the shard, and opens a block. The caller uses `Router.call`."""

    role = "request"
    is_in_own_thread = True

    async def call(self, key):
        return await self.router.call(key, self.sender_of(key), timeout_s=TIMEOUT_S)

    def sender_of(self, key):
        async def send(owner):
            server = self.world.processes[owner.address]
            if self.is_plain:
                await self.world.in_server_thread(server.serve_plain, key)
            else:
                await self.world.in_server_task(server.serve(key))

        return send

    def owned(self, key):
        if (shard := self.executor.owned(key)) is None:
            raise Misdirected(key)
        return shard

    async def serve(self, key):
        with (shard := self.owned(key)).in_use():
            await self.code.run(shard)

    def serve_plain(self, key):
        with (shard := self.owned(key)).in_use():
            self.code.run_plain(shard)


class StoredUse(InUse):
    async def serve(self, key):
        async with self.states.store.use(shard := self.owned(key)) as stored:
            await self.code.run(shard, stored.value)


class Transaction(InUse):
    is_transaction = True

    async def serve(self, key):
        shard = self.owned(key)
        async with self.states.store.use(shard) as stored, stored.transaction() as value:
            await self.code.run(shard, value)

    def serve_plain(self, key):
        shard = self.owned(key)
        with shard.in_use(), self.states.store.held(shard).transaction() as value:
            self.code.run_plain(shard, value)


class BoardServing(InUse):
    async def serve(self, key):
        async with self.board.serving(key) as shard:
            await self.code.run(shard)

    def serve_plain(self, key):
        with self.plain_board.serving(key) as shard:
            self.code.run_plain(shard)


class BoardCall(InUse):
    """The caller is in the owner's process. After a move, it reaches the next owner's server."""

    is_in_own_thread = False

    async def call(self, key):
        here, there = self.code.handler, self.sender_of(key)
        if not self.is_plain:
            return await self.board.call(key, here, there, timeout_s=TIMEOUT_S)
        return await self.world.in_server_thread(
            self.plain_board.call, key, here, self.world.blocking(there), timeout_s=TIMEOUT_S
        )


class Receive(Program):
    role = "request"

    async def call(self, key):
        return await self.router.call_many({key: 1}, self.send, timeout_s=TIMEOUT_S)

    async def send(self, address, batch):
        server = self.world.processes[address]
        if not self.is_plain:
            return await self.world.in_server_task(server.executor.receive(batch, server.handle))
        receive = server.plain_executor.receive
        return await self.world.in_server_thread(receive, batch, server.handle)

    def handle(self, shard, _item):
        return self.code.handler(shard)


class BoardCallMany(Receive):
    async def call(self, key):
        items = {key: 1}
        if not self.is_plain:
            return await self.board.call_many(items, self.handle, self.send, timeout_s=TIMEOUT_S)
        there = self.world.blocking(self.send)
        return await self.world.in_server_thread(
            self.plain_board.call_many, items, self.handle, there, timeout_s=TIMEOUT_S
        )


class _FromTask(Program):
    """The task of the shard `SENDER` makes the calls that the class after this one defines."""

    has_task = has_long_limit = is_called_by_a_shard = True

    def __init__(self, world, name):
        super().__init__(world, name)
        self._orders = asyncio.Queue()

    async def call(self, key):
        self._orders.put_nowait((key, result := asyncio.Future()))
        return await result

    async def work(self, shard, _state):
        if shard.key != SENDER:
            await asyncio.Future()
        while True:
            key, result = await self._orders.get()
            try:
                result.set_result(await self.world.result_of(super().call(key)))
            finally:
                if not result.done():
                    result.set_result("CancelledError")


class CallFromTask(_FromTask, BoardCall):
    pass


class CallManyFromTask(_FromTask, BoardCallMany):
    pass
