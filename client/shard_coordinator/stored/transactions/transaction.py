"""The context manager that user code gets, for `async with` in a task and `with` in a thread."""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable, Coroutine
from types import TracebackType
from typing import Any, Final, NoReturn

from shard_coordinator._support.green_threads import running_loop
from shard_coordinator.ownership.activity import STATE_USE
from shard_coordinator.stored.cache import Cache
from shard_coordinator.stored.entries import Entry
from shard_coordinator.stored.transactions import mistakes
from shard_coordinator.stored.transactions.blocks import Block, open_blocks
from shard_coordinator.stored.transactions.drafts import Draft
from shard_coordinator.stored.uses import KeyUse

_NO_WORK: Final = contextlib.nullcontext()


class Transaction[T]:
    """See `StoredValue.transaction`. `call` awaits a step, and records its error."""

    __slots__ = ("_block", "_cache", "_call", "_enclosing", "_use", "_work")

    def __init__(
        self,
        cache: Cache,
        use: KeyUse[Entry],
        call: Callable[[Awaitable[Any]], Coroutine[Any, Any, Any]],
    ) -> None:
        self._cache: Final = cache
        self._use: Final = use
        self._call: Final = call
        self._block: Block | None = None

    async def __aenter__(self) -> T:
        block = self._prepare(asyncio.current_task())
        try:
            return self._show(block, await self._call(block.begin()))
        except BaseException as error:
            self._end(block.end, error)
            raise

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        block = self._hide()
        try:
            if error is None:
                await self._call(block.commit())
        except BaseException as failure:
            error = failure
            raise
        finally:
            self._end(block.end, error)

    def __enter__(self) -> T:
        if running_loop() is self._cache.loop:
            raise RuntimeError("`with transaction()` would block the event loop; use `async with`")
        self._use.entry.uses.has_threads = True
        block = self._prepare(threading.get_ident())
        try:
            return self._show(block, self._run(block.begin()))
        except BaseException as error:
            self._end_from_thread(block, error)
            raise

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        block = self._hide()
        try:
            if error is None:
                self._run(block.commit())
        finally:
            self._end_from_thread(block, error)

    def _run(self, step: Awaitable[Any]) -> Any:
        future = asyncio.run_coroutine_threadsafe(self._call(step), self._cache.loop)
        try:
            return future.result()
        finally:
            future.cancel()  # after a `KeyboardInterrupt`, it would take a turn that nobody ends

    def _prepare(self, opener: object) -> Block:
        """Return a new block, which counts as running work from now on."""
        use, entry = self._use, self._use.entry
        enclosing = tuple(one for one in open_blocks.get() if one.draft is not None)
        is_nested = any(one.entry is entry and one.opener == opener for one in enclosing)
        if is_nested or self._block is not None:
            raise RuntimeError(f"key {entry.key!r} is already in a transaction; pass its copy on")
        self._work = _NO_WORK if _is_awaited(use, opener) else entry.run.shard.in_use(STATE_USE)
        self._work.__enter__()
        self._block, self._enclosing = Block(self._cache, use, opener), enclosing
        return self._block

    def _show(self, block: Block, draft: Draft) -> T:
        open_blocks.set((*self._enclosing, block))
        given: Any = _UseStoredValue() if draft.is_bare and draft.value is not None else draft.value
        return given  # type: ignore[no-any-return]

    def _hide(self) -> Block:
        if (block := self._block) is None:
            raise RuntimeError("the transaction has not begun")
        if block in open_blocks.get():
            open_blocks.set(self._enclosing)
        else:
            mistakes.warn_of_other_context(block.entry.key)
        return block

    def _end_from_thread(self, block: Block, error: BaseException | None) -> None:
        block.drop_copy()
        self._end(lambda: self._cache.loop.call_soon_threadsafe(block.end), error)

    def _end(self, end_block: Callable[[], object], error: BaseException | None) -> None:
        """Raises `LeaseLost` in place of the cancellation with which a stop has cut the block."""
        self._block = None
        try:
            end_block()
        finally:
            if error is None:
                self._work.__exit__(None, None, None)
            else:
                self._work.__exit__(type(error), error, error.__traceback__)


def _is_awaited(use: KeyUse[Entry], opener: object) -> bool:
    """Whether the shard's stop waits for the block, although that is not counted as work itself."""
    if use.is_running_write and opener is use.task:
        return True
    # A stop admits no new work, but it waits for an open use, such as a WebSocket's clean-up.
    return use.task is not None and use.entry.run.shard.activity.is_stopping


class _UseStoredValue:
    """What `as` gives for a number or a text. With the value itself, `count += 1` would be lost."""

    def _refuse(self, *_arguments: object) -> NoReturn:
        raise TypeError(
            "a transaction cannot give a value that does not change in place, such as a number;"
            " read and assign `stored.value` inside the block"
        )

    __getattr__ = __bool__ = __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __str__ = __format__ = _refuse
