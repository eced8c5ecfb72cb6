"""How far an executor is from its creation to its exit, and whether it has failed."""

import asyncio
import contextlib
import enum
from collections.abc import AsyncIterator
from typing import Final


class Phase(enum.Enum):
    """An executor passes through these in order, and only once."""

    NEW = enum.auto()  # code may still be registered
    JOINING = enum.auto()  # it stays here if the join fails
    RUNNING = enum.auto()  # the `async with` block has begun
    LEAVING = enum.auto()
    LEFT = enum.auto()


class Lifecycle:
    """Holds the phase. A failure can come in any phase after `NEW`, and does not change it."""

    def __init__(self) -> None:
        self.phase = Phase.NEW
        self.failure: BaseException | None = None  # the first one
        self.has_failed: Final = asyncio.Event()
        self._has_left: Final = asyncio.Event()
        self._block_task: asyncio.Task[object] | None = None  # runs the `async with` block
        self._has_cancelled_block = False
        self.is_aborted = False
        self._exit: asyncio.Timeout | None = None

    def begin_join(self) -> None:
        """Call this in the task of the `async with` block."""
        self.phase, self._block_task = Phase.JOINING, asyncio.current_task()

    def abort(self) -> None:
        """Skip the exit, or the rest of it, because a test has killed the executor."""
        self.is_aborted = True
        self.end_leave()
        if self._exit is not None:
            self._exit.reschedule(0)

    @contextlib.asynccontextmanager
    async def until_aborted(self) -> AsyncIterator[None]:
        """Let `abort` end the block."""
        try:
            async with asyncio.timeout(None) as self._exit:
                yield
        except TimeoutError:
            if not self.is_aborted:
                raise
        finally:
            self._exit = None

    def end_leave(self) -> None:
        """Record that the exit is complete."""
        self.phase = Phase.LEFT
        self._has_left.set()

    async def wait_until_left(self) -> None:
        """Wait for `end_leave`."""
        await self._has_left.wait()

    def announce_failure(self) -> None:
        """Wake those who wait for `failure`, and cancel the block if it is running."""
        self.has_failed.set()
        if self.phase is Phase.RUNNING and self._block_task is not None:
            self._has_cancelled_block = True
            self._block_task.cancel()

    def raise_failure_from_block(self, block_error: BaseException | None) -> None:
        """At the end of the block, replace its cancellation by the failure that caused it."""
        if self.failure is None:
            return
        task = asyncio.current_task()
        if self._has_cancelled_block and task is not None and task is self._block_task:
            is_also_cancelled_by_caller = task.uncancel() > 0
            if is_also_cancelled_by_caller and isinstance(block_error, asyncio.CancelledError):
                return
        raise self.failure
