"""Typed calls, which the kit carries to the handlers of `Executor.serve`."""

from shard_coordinator import Method
from tests.ways.programs.base import Program
from tests.ways.programs.requests import TIMEOUT_S

PIECE = Method[None, None]("piece")


class Ask(Program):
    role = "request"
    has_long_limit = waits_for_save = is_typed_call = True

    def register(self, executor):
        async def handle(shard, _request):
            await self.code.run(shard)

        def handle_plain(shard, _request):
            return self.code.run_plain(shard)

        executor.serve(PIECE)(handle_plain if self.is_plain else handle)

    async def call(self, key):
        if not self.is_plain:
            return await self.router.ask(key, PIECE, None, timeout_s=TIMEOUT_S)
        ask = self.plain_router.ask
        return await self.world.in_server_thread(ask, key, PIECE, None, timeout_s=TIMEOUT_S)


class TransactionInCall(Ask):
    is_transaction = True

    def register(self, executor):
        async def handle(shard, _request, stored):
            async with stored.transaction() as value:
                await self.code.run(shard, value)

        def handle_plain(shard, request, stored):
            if self.scene.body == "wrapped":
                return handle(shard, request, stored)
            with stored.transaction() as value:
                return self.code.run_plain(shard, value)

        async def handle_held(shard, request):
            await handle(shard, request, self.states.held[shard.key])

        def handle_held_plain(shard, request):
            return handle_plain(shard, request, self.states.held[shard.key])

        if self.scene.setup.is_held:
            executor.serve(PIECE)(handle_held_plain if self.is_plain else handle_held)
        else:
            executor.serve(PIECE)(handle_plain if self.is_plain else handle)
