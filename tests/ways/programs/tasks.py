"""Loops that run the piece in a block."""

import asyncio

from tests.ways.programs.base import Program
from tests.ways.record import KEY


class _Loop(Program):
    role = "task"

    async def loop(self, shard, state=None):
        while not (self.stops_itself and shard.is_wanted_elsewhere):
            await asyncio.sleep(self._pause_s(shard))
            if self._is_due(shard):
                await self.step(shard, state)

    def work_plain(self, shard, state):
        while not shard.wait_for_stop(0):
            self.world.sleep(self._pause_s(shard))
            if self._is_due(shard):
                self.step_plain(shard, state)

    async def step(self, shard, state):
        with shard.in_use():
            await self.code.run(shard, state)

    def step_plain(self, shard, state):
        with shard.in_use():
            self.code.run_plain(shard, state)

    def _pause_s(self, shard):
        is_first_run = self.is_first and shard.key == KEY and self.record.next_start is None
        return 0.0 if self.scene.body == "stream" and is_first_run else 1.0

    def _is_due(self, shard):
        """The loop takes a block only for a piece, so that its shard can become idle."""
        has_run = any(piece.key == KEY for piece in self.record.pieces)
        if self.scene.has_stop:
            return shard.key == KEY and (not has_run or self.scene.body == "stream")
        return self.scene.body != "use" or (self.world.is_use_due and not has_run)


def _is_handled_by_asyncio(scene):
    """In a task that the program has created, these errors follow asyncio's own rules."""
    return scene.body in ("CancelledError", "SystemExit")


class Task(_Loop):
    has_task = has_long_limit = True

    async def work(self, shard, state):
        await self.loop(shard, state)


class SelfStoppingTask(Task):
    stops_itself = True


class ChildTask(Task):
    @classmethod
    def allows(cls, scene):
        return not _is_handled_by_asyncio(scene)

    async def work(self, shard, state):
        async with asyncio.TaskGroup() as group:
            group.create_task(self.loop(shard, state))


class UseInTask(Task):
    async def step(self, shard, _state):
        async with self.states.store.use(shard) as stored:
            await self.code.run(shard, stored.value)


class TransactionInTask(Task):
    is_transaction = True

    async def step(self, shard, _state):
        async with self.states.store.use(shard) as stored, stored.transaction() as value:
            await self.code.run(shard, value)


class GeneratorTask(_Loop):
    @classmethod
    def allows(cls, scene):
        # When the generator fails, its own task group cancels the loop.
        return not _is_handled_by_asyncio(scene) and scene.stop.name != "state fails"

    async def beside_generator(self, shard):
        await self.loop(shard)
