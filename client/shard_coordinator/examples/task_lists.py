"""Task queues with long polling, as in a workflow engine. Each list is one shard.

    python -m shard_coordinator.examples.task_lists --name a --port 8001 --folder /var/tmp
    curl -X POST http://127.0.0.1:8001/lists/mail -d 'send this'
    curl http://127.0.0.1:8001/lists/mail

A list's owner matches tasks with waiting workers in memory, and reads the shared SQLite store only
when it acquires the list. The store is fenced, so a paused former owner cannot hand out a task that
the new owner also hands out.
"""

import asyncio
import sqlite3
import time
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Final

from aiohttp import web

from shard_coordinator import Executor, FencedOut, Operator, Router, Shard
from shard_coordinator.examples.frontend import (
    FINISH_TIMEOUT_S,
    Arguments,
    Frontend,
    Handler,
    is_forwarded,
    main,
    serving,
    until_signalled,
)
from shard_coordinator.fencing import SqlFence

NAMESPACE: Final = "lists"
WAIT_S: Final = 20.0
"""The long-poll timeout for workers."""
OWNER_WAIT_S: Final = 5.0
"""A poll asks the owner again after this long, so that an exiting forwarder can wait for it."""
MOVING_WAIT_S: Final = 0.1
"""The same for a list that is about to move."""
TASKS_MAX: Final = 10_000
"""The maximum length of one list."""

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS tasks (number INTEGER PRIMARY KEY, list TEXT, task TEXT);
CREATE INDEX IF NOT EXISTS tasks_of_list ON tasks (list, number);
"""


class Store:
    """Stores tasks in SQLite. Each method is one fenced transaction.

    The calls are short enough for the event loop. Use threads for a store on the network.
    """

    def __init__(self, folder: Path) -> None:
        self._fence: Final = SqlFence()
        self._database: Final = sqlite3.connect(folder / "tasks.sqlite", timeout=10.0)
        self._database.executescript(_SCHEMA)
        self._database.execute(self._fence.schema)
        self._database.commit()

    def load(self, shard: Shard) -> list[tuple[int, str]]:
        """Fence out former owners and return the list's tasks, oldest first."""
        with self._database as database:
            self._fence.admit(database.cursor(), shard)
            return database.execute(
                "SELECT number, task FROM tasks WHERE list = ? ORDER BY number", (shard.key,)
            ).fetchall()

    def add(self, shard: Shard, task: str) -> int:
        """Store a task and return its number."""
        with self._database as database:
            self._fence.admit(database.cursor(), shard)
            cursor = database.execute(
                "INSERT INTO tasks (list, task) VALUES (?, ?)", (shard.key, task)
            )
            return cursor.lastrowid or 0

    def remove(self, shard: Shard, number: int) -> None:
        """Delete a task before it is handed out."""
        with self._database as database:
            self._fence.admit(database.cursor(), shard)
            database.execute("DELETE FROM tasks WHERE number = ?", (number,))


class TaskLists:
    """One process of the service."""

    def __init__(self, name: str, folder: Path) -> None:
        self._frontend: Final = Frontend(name)
        self._store: Final = Store(folder)
        self._lists: Final[dict[Shard, asyncio.PriorityQueue[tuple[int, str]]]] = {}

    async def run_list(self, shard: Shard) -> AsyncGenerator[None]:
        """Load a list and serve it. Each change is stored at once, so the stop saves nothing."""
        tasks = self._lists[shard] = asyncio.PriorityQueue()
        for row in self._store.load(shard):
            tasks.put_nowait(row)
        yield
        del self._lists[shard]

    async def add(self, request: web.Request) -> web.Response:
        """POST /lists/LIST with the task as body."""
        task = await request.text()

        async def here(shard: Shard) -> web.Response:
            tasks = self._lists[shard]
            shard.add_load()
            if tasks.qsize() >= TASKS_MAX:
                return web.Response(status=429, text=f"the list is full: {tasks.qsize()} tasks")
            number = self._store.add(shard, task)
            tasks.put_nowait((number, task))
            return web.Response(status=201, text=f"{number}\n")

        return await self._serve(request, here)

    async def take(self, request: web.Request) -> web.Response:
        """GET /lists/LIST: wait for the oldest task, or return 204 on timeout."""
        ends_at = time.monotonic() + WAIT_S
        while True:
            response = await self._serve(request, self._poll, is_poll=True)
            is_last = is_forwarded(request) or time.monotonic() >= ends_at
            if response.status != 204 or is_last:
                return response

    async def _poll(self, shard: Shard) -> web.Response:
        """Wait outside `in_use()`, because a list with running work is not balanced."""
        tasks, is_removed = self._lists[shard], False
        shard.touch()
        taking = asyncio.create_task(tasks.get())
        moving = asyncio.create_task(shard.wanted_elsewhere())
        try:
            await asyncio.wait(
                {taking, moving}, timeout=OWNER_WAIT_S, return_when=asyncio.FIRST_COMPLETED
            )
            if moving.done() and not taking.done():
                await asyncio.wait({taking}, timeout=MOVING_WAIT_S)
            if not (taking.done() and shard.may_act()):
                return web.Response(status=204)
            number, task = taking.result()
            shard.add_load()
            self._store.remove(shard, number)
            is_removed = True
            return web.Response(text=f"{task}\n")
        finally:
            if taking.done() and not is_removed:
                tasks.put_nowait(taking.result())
            taking.cancel()
            moving.cancel()

    async def _serve(
        self, request: web.Request, here: Handler, *, is_poll: bool = False
    ) -> web.Response:
        try:
            key = request.match_info["list"]
            return await self._frontend.serve(request, key, here, is_poll=is_poll)
        except FencedOut as error:  # the list has a new owner, and nothing was written
            return web.Response(status=503, text=str(error))

    async def run(self, options: Arguments) -> None:
        """Serve until SIGTERM or SIGINT."""
        async with Operator(options.endpoints) as operator:
            await operator.create_namespace(NAMESPACE)
        app = web.Application()
        app.router.add_post("/lists/{list}", self.add)
        app.router.add_get("/lists/{list}", self.take)
        async with serving(app, options.port) as address:
            executor = Executor(
                options.endpoints,
                namespace=NAMESPACE,
                name=options.name,
                address=address,
                finish_timeout_s=FINISH_TIMEOUT_S,
            )
            executor.shard(self.run_list)
            async with self._frontend.open(
                executor, Router(options.endpoints, namespace=NAMESPACE), address
            ):
                await until_signalled(executor, address)


if __name__ == "__main__":
    main(lambda options: TaskLists(options.name, options.folder).run(options), __doc__)
