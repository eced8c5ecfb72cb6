"""The function with which a router's caller sends a request."""

from tests.ways.programs.base import Program
from tests.ways.stops import NO_STOP


class _Sender(Program):
    role = "sender"

    @classmethod
    def bodies_under(cls, stop):
        return stop.bodies if stop is NO_STOP else ()


class RouterCall(_Sender):
    async def call(self, key):
        def send(_owner):
            return self.code.handler(self.states.shards[key])

        if self.is_plain:
            return await self.world.in_server_thread(self.plain_router.call, key, send)
        return await self.router.call(key, send)


class RouterCallMany(_Sender):
    async def call(self, key):
        async def send(_address, batch):
            await self.code.run(self.states.shards[key])
            return list(batch)

        def send_plain(_address, batch):
            return self.code.run_plain(self.states.shards[key]) or list(batch)

        if not self.is_plain:
            return await self.router.call_many({key: 1}, send)
        return await self.world.in_server_thread(self.plain_router.call_many, {key: 1}, send_plain)
