"""Task queues with long polling, as in a workflow engine. Each list is one shard.

    python -m shard_coordinator.examples.task_lists --name a --port 8001 --folder /var/tmp
    curl -X POST http://127.0.0.1:8001/lists/mail -d 'send this'
    curl http://127.0.0.1:8001/lists/mail

Any process takes a request for any list. A poll is a stream, and its task stays in the list until
the response has been written. So a drain hands out each task once, and a crash can only repeat one.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from typing import Final

from aiohttp import web

from shard_coordinator import (
    Executor,
    Method,
    Operator,
    OutcomeUnknown,
    Router,
    Shard,
    SqlStore,
    Stream,
    Unavailable,
)
from shard_coordinator.examples.frontend import Arguments, main, serving, until_signalled
from shard_coordinator.stored import StoredValue

NAMESPACE: Final = "lists"
WAIT_S: Final = 20.0
"""The long-poll timeout for workers."""
TASKS_MAX: Final = 10_000
"""The maximum length of one list."""

add: Final = Method[str, None]("add", raises=(OverflowError,))
take: Final = Stream[int, str]("take", resume=lambda wanted, _task: wanted - 1)


@dataclass(slots=True)
class TaskList:
    """The state of one shard."""

    saved: StoredValue[list[str]]
    free: asyncio.Queue[str] = field(default_factory=asyncio.Queue)
    """The tasks that are not on their way to a worker."""


async def on_add(_shard: Shard, task: str, state: TaskList) -> None:
    """Add a task, at the list's owner."""
    if len(state.saved.value) >= TASKS_MAX:
        raise OverflowError(f"the list is full: {TASKS_MAX} tasks")
    state.saved.value.append(task)
    state.free.put_nowait(task)


async def on_take(shard: Shard, wanted: int, state: TaskList) -> AsyncGenerator[str]:
    """Hand out so many tasks, at the list's owner. No move waits for a poll without a task."""
    for _ in range(wanted):
        try:
            task = await asyncio.wait_for(state.free.get(), WAIT_S)
        except TimeoutError:
            return
        try:
            with shard.in_use():
                yield task  # returns once the reader asks for more
                state.saved.value.remove(task)
        except BaseException:
            state.free.put_nowait(task)
            raise


class TaskLists:
    """One process of the service."""

    def __init__(self, options: Arguments) -> None:
        self._options: Final = options
        self._router: Final = Router(options.endpoints, namespace=NAMESPACE)
        self._store: Final = SqlStore(str(options.folder / "lists.sqlite"), type=list[str])

    async def open_list(self, shard: Shard) -> AsyncGenerator[TaskList]:
        """Load a list. The store saves its changes."""
        async with self._store.open(shard), self._store.use(shard) as saved:
            state = TaskList(saved)
            for task in saved.value:
                state.free.put_nowait(task)
            yield state

    async def post(self, request: web.Request) -> web.Response:
        """POST /lists/LIST with the task as body."""
        try:
            await self._router.ask(request.match_info["list"], add, await request.text())
        except OverflowError as error:
            return web.Response(status=429, text=str(error))
        except Unavailable as error:  # after a 502, the task may be stored
            status = 502 if isinstance(error, OutcomeUnknown) else 503
            return web.Response(status=status, text=str(error))
        return web.Response(status=201)

    async def get(self, request: web.Request) -> web.Response:
        """GET /lists/LIST: wait for the oldest task, or return 204 on timeout."""
        tasks = self._router.stream(request.match_info["list"], take, 1)
        try:
            response = web.Response(text=f"{await anext(tasks)}\n")
        except StopAsyncIteration:
            return web.Response(status=204)
        except Unavailable as error:
            return web.Response(status=503, text=str(error))
        await response.prepare(request)
        await response.write_eof()
        with contextlib.suppress(Unavailable):
            await asyncio.shield(anext(tasks, None))  # confirms it, even if the worker hangs up now
        return response

    async def run(self) -> None:
        """Serve until SIGTERM or SIGINT."""
        endpoints, name = self._options.endpoints, self._options.name
        async with Operator(endpoints) as operator:
            await operator.create_namespace(NAMESPACE)
        executor = Executor(endpoints, namespace=NAMESPACE, name=name, state=self.open_list)
        executor.serve(add)(on_add)
        executor.serve(take)(on_take)
        app = web.Application()
        app.router.add_post("/lists/{list}", self.post)
        app.router.add_get("/lists/{list}", self.get, allow_head=False)
        async with self._router, serving(app, self._options.port) as address, executor:
            await until_signalled(executor, address)


if __name__ == "__main__":
    main(lambda options: TaskLists(options).run(), __doc__)
