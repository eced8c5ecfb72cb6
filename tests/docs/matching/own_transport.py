"""Task lists with a transport of their own, which follow the rules of docs/workers/kit.md."""

import asyncio
import json
from pathlib import Path

from shard_coordinator import Executor, Misdirected, Shard, Switchboard

ADD_S = 0.02
"""How long adding a task takes, so that moves meet running requests."""


def load_tasks(shard):
    file = Path(f"{shard.key}.tasks")
    return json.loads(file.read_text()) if file.exists() else []


def save_tasks(shard, tasks):
    Path(f"{shard.key}.tasks").write_text(json.dumps(tasks))


class TaskLists:
    """`forward(address, key, verb, **query)` takes a request to another process."""

    def __init__(self, router, forward, **options):
        self.executor = Executor(namespace="lists", **options)
        self.executor.shard(self.run_list)
        self.switchboard, self.forward = Switchboard(self.executor, router), forward
        self.lists = {}

    async def run_list(self, shard):
        queue = asyncio.Queue()
        for task in load_tasks(shard):
            queue.put_nowait(task)
        self.lists[shard] = queue
        yield
        del self.lists[shard]
        tasks = [queue.get_nowait() for _ in range(queue.qsize())]
        await asyncio.sleep(0.01)
        save_tasks(shard, tasks)

    def own_shard(self, key):
        if (shard := self.executor.owned(key)) is None:
            raise Misdirected(key)
        return shard

    async def add(self, shard, task):
        with shard.in_use():
            shard.add_load()
            await asyncio.sleep(ADD_S)
            self.lists[shard].put_nowait(task)

    async def poll(self, shard, wait_s):
        shard.touch()
        taking = asyncio.create_task(self.lists[shard].get())
        moving = asyncio.create_task(shard.wanted_elsewhere())
        try:
            await asyncio.wait(
                {taking, moving}, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not taking.done():  # a move may still wait for work, and consumers must not spin
                await asyncio.wait({taking}, timeout=0.1)
            return taking.result() if taking.done() else None
        finally:
            taking.cancel()
            moving.cancel()

    async def add_anywhere(self, key, task):
        await self.switchboard.call(
            key,
            lambda shard: self.add(shard, task),
            lambda owner: self.forward(owner.address, key, "add", task=task),
        )

    async def poll_anywhere(self, key, wait_s):
        async def here(shard):  # it counts as a block, so the poll waits afterwards
            return shard

        result = await self.switchboard.call(
            key, here, lambda owner: self.forward(owner.address, key, "poll", wait_s=wait_s)
        )
        return await self.poll(result, wait_s) if isinstance(result, Shard) else result
