"""Opens the `state` of an executor or of the middleware, and runs the former for one shard."""

import asyncio
import contextlib
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final

from shard_coordinator._support.contexts import generator_task, opened_stores, state_task
from shard_coordinator.executor.runs.generators import GeneratorRun, state_generator
from shard_coordinator.executor.runs.survivors import Survivors
from shard_coordinator.executor.runs.threads import in_one_thread
from shard_coordinator.ownership.activity import STATE_USE, Activity
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.participants import OpenedStore
from shard_coordinator.ownership.shard import Shard, participants_of

type StateGenerator[T = Any] = Callable[[Shard], AsyncIterator[T] | Iterator[T]]
OpenState = Callable[[Shard], AbstractAsyncContextManager[Any]]


def generator_opener(state: Any, concurrency: int) -> OpenState:
    """Turn a `state` generator, plain or async, into a function that opens a shard's state."""
    if inspect.isasyncgenfunction(state):

        def create(shard: Shard) -> AsyncGenerator[Any]:
            generator: AsyncGenerator[Any] = state(shard)
            state_generator.set(generator)
            generator_task.set(asyncio.current_task())
            return generator

        return partial(_open_and_check, contextlib.asynccontextmanager(create))
    if not inspect.isgeneratorfunction(state):
        raise TypeError(f"state must be an undecorated generator function or `Stored`: {state!r}")
    return contextlib.asynccontextmanager(in_one_thread(state, concurrency=concurrency))


@contextlib.asynccontextmanager
async def _open_and_check(open_state: OpenState, shard: Shard) -> AsyncIterator[Any]:
    """Let `generator_file.py` see the generator's stores before anything uses the state."""
    stores: list[OpenedStore] = []
    opened_stores.set(stores)
    async with open_state(shard) as state:
        opened_stores.set(None)
        participants = participants_of(shard)
        if stores and participants is not None and participants.check_stores is not None:
            await participants.check_stores(shard, stores)
        with _without_own_uses(shard.activity):
            yield state


class StateRun(GeneratorRun):
    """Keeps one shard's state open. However it ends, `stop_task` comes before the save."""

    def __init__(
        self,
        open_state: OpenState,
        survivors: Survivors,
        shard: Shard,
        stop_task: Callable[[], Awaitable[None]],
    ) -> None:
        self._stop_task: Final = stop_task
        self._has_closed = self._has_users = False
        super().__init__(self._hold(open_state), survivors, shard)

    async def _hold(self, open_state: OpenState) -> AsyncGenerator[None]:
        state_task.set(asyncio.current_task())
        async with open_state(self._shard) as self._has_users:
            try:
                yield
            finally:
                await self._stop_task()
        self._has_closed = True

    @property
    def _serves_others(self) -> bool:
        return self._has_users

    def _failure(self) -> BaseException | None:
        """A state that closes without an error, as after its deletion, is only loaded again."""
        return None if self._has_closed and self._worker_error is None else super()._failure()


@contextlib.contextmanager
def _without_own_uses(activity: Activity) -> Iterator[None]:
    """Do not count the `Stored.use` blocks that span the `yield`, or the shard would never idle."""
    task = asyncio.current_task()
    blocks = [use for use in activity.requests() if isinstance(use, Block)]
    own = [block for block in blocks if block.what == STATE_USE and block.worker() is task]
    for block in own:
        block.is_held = True
        activity.end(block)
    try:
        yield
    finally:
        for block in own:
            activity.begin(block)  # because its own exit ends it
