"""Streams, whose generator runs the piece before its only item. That item is the answer."""

import contextlib

from shard_coordinator import Stream
from tests.ways.programs.base import Program
from tests.ways.programs.requests import TIMEOUT_S

PIECE = Stream[None, None]("piece")


class BlockInStream(Program):
    """No stop waits for a stream itself, so the piece is in a block."""

    role = "request"
    has_long_limit = waits_for_save = True

    def register(self, executor):
        @executor.serve(PIECE)
        async def handle(shard, _request):
            await self.run_piece(shard)
            yield

    async def run_piece(self, shard):
        with shard.in_use():
            await self.code.run(shard)

    async def call(self, key):
        items = self.router.stream(key, PIECE, None, timeout_s=TIMEOUT_S)
        async with contextlib.aclosing(items):
            return await anext(items)


class TransactionInStream(BlockInStream):
    is_transaction = True

    async def run_piece(self, shard):
        async with self.states.store.use(shard) as stored, stored.transaction() as value:
            await self.code.run(shard, value)
