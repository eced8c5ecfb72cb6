"""A `with` block that counts as work: for how long it does, and how a stop interrupts it."""

import asyncio
import contextlib
import logging
import math
import threading
import weakref
from collections.abc import Container
from typing import Any, Final

from shard_coordinator._support.contexts import calling_task, current_run
from shard_coordinator.errors import LeaseLost
from shard_coordinator.ownership.activity import (
    STATE_USE,
    Activity,
    ShardTaskScope,
    Use,
    current_task,
)
from shard_coordinator.ownership.work import Work, open_work

_log: Final = logging.getLogger("shard_coordinator.keeper")

# A shard's own tasks may hold its state for as long as they run, so only a short use is work.
_STATE_USE_S: Final = 2.0
_STATE_USE_IN_MOVE_S: Final = 20.0  # that of an `@executor.task`, while its stop has the time
# A use is a poller's once so many `in_use` blocks have ended inside it. Those blocks are its work.
_POLLER_BLOCKS: Final = 4


class Block(Use):
    """Counts a `with` block as work. An interrupted block raises `LeaseLost` at its `await`."""

    def __init__(self, activity: Activity, what: str, around: tuple[Work, ...]) -> None:
        self._activity: Final = activity
        self._what: Final = what
        self._is_cancelled = False
        self._around = around
        self.inner_blocks_ended = 0
        self.is_held = False  # across a `yield`, or by a stream, a clean-up, a loop or a store
        self.scope = activity.scope and activity.own_scope()
        self._task = current_task()
        self.is_in_thread: Final = self._task is None
        self.worker: Final[weakref.ref[Any]] = weakref.ref(self._task or threading.current_thread())
        self.caller: Final = calling_task.get() if self.is_in_thread else self.worker
        """Returns its task, or the task that has sent it to a thread, if that is known."""
        self.callers: object = None  # where it was entered, if its run compares blocks
        run: object = current_run.get()
        self.may_last: Final = what == STATE_USE and run is not None
        if (
            run is not None
            and run is not self.scope
            and isinstance(run, ShardTaskScope)
            and run.activity is not activity
        ):
            run.note_other_shard()

    @property
    def serves_caller(self) -> bool:
        """False for a block of the shard's task or job, and for a value that its run holds."""
        is_in_job = any(work.is_job and work.activity is self._activity for work in self._around)
        return self.scope is None and not (self.may_last or is_in_job)

    def is_inside(self, uses: Container[Use | None]) -> bool:
        """Whether it began inside one of these, even in another task or thread."""
        return any(work.use in uses for work in self._around)

    @property
    def enclosing(self) -> list[Block]:
        """The shard's open blocks inside which it, or its task or thread, began."""
        return list(filter(self._activity.is_open, _blocks_of(self._around)))

    @property
    def is_nested(self) -> bool:
        """Whether it began inside an `in_use` block that is still open."""
        return bool(self._around) and any(block.what != STATE_USE for block in self.enclosing)

    @property
    def changes_in_s(self) -> float:
        """When it stops counting as work."""
        if not self.may_last:
            return math.inf
        activity, age_s = self._activity, self._activity.age_s(self)
        is_spared = self.scope is not None and not self._is_of_poller
        spare_s = activity.state_uses_end_at - activity.clock() if is_spared else 0.0
        return max(_STATE_USE_S - age_s, min(_STATE_USE_IN_MOVE_S - age_s, spare_s))

    @property
    def what(self) -> str:
        """A short description for operators."""
        return self._what

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        return not self.ends_with_stop

    @property
    def ends_with_stop(self) -> bool:
        """Whether it spans a generator's `yield`, or is a task's long use of stored state."""
        return self.is_held or (self.may_last and self.changes_in_s <= 0)

    @property
    def _is_of_poller(self) -> bool:
        return self.inner_blocks_ended >= _POLLER_BLOCKS

    @property
    def _is_stop_near(self) -> bool:
        if self.scope is not None:
            return self.scope.is_ending
        return self._activity.is_stopping or self._activity.is_wanted

    def end_in(self, activity: Activity, error: BaseException | None, now: float) -> None:
        """Raises `LeaseLost` in place of the cancellation with which a stop has interrupted it."""
        task, self._task = self._task, None
        self._around = ()
        activity.blocks.last_worker = self.worker
        if self._what != STATE_USE:
            activity.blocks.count(error, now)
        elif error is not None and self.may_last and self._is_stop_near and not self._is_of_poller:
            activity.stop_record.note_doubt("a `Stored.use` block was cut")
        activity.end(self, now)
        is_only_cancellation = task is not None and self._is_cancelled and not task.uncancel()
        if is_only_cancellation and isinstance(error, asyncio.CancelledError):
            raise LeaseLost(f"the shard stopped during this work: {self._what}") from error

    def interrupt(self) -> None:
        """Cancel the block's task. A thread cannot be cancelled."""
        if (task := self._task) is not None and not self._is_cancelled:
            with contextlib.suppress(RuntimeError):  # the event loop has closed
                task.get_loop().call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        if self.scope is None:
            self.cancel_task()
        elif self._task is not None:
            self.scope.interrupt(self)

    def cancel_task(self) -> None:
        """Cancel the block's own task, once. Call this on its event loop."""
        if self._task is not None and not self._is_cancelled:
            _log.warning("work_interrupted_by_shard_stop what=%r", self._what)
            self._is_cancelled = True
            self._task.cancel()


def _blocks_of(work: tuple[Work, ...]) -> list[Block]:
    return [use for one in work if isinstance(use := one.use, Block)]


def is_in_stream(activity: Activity, around: tuple[Work, ...]) -> bool:
    """Whether this is only one of the shard's streams, and that stream's uses of stored state."""
    if not around or around[0].activity is not activity:
        return False
    if (first := around[0].use) is None or not first.is_stream:
        return False
    return all(work.use is None or work.use.what == STATE_USE for work in around[1:])


def hold_block_if_in_stream(activity: Activity) -> None:
    """Let no move wait for the block that has just begun, if a stream may keep it open."""
    around = open_work()
    if len(around) > 1 and is_in_stream(activity, around) and isinstance(around[-1].use, Block):
        around[-1].use.is_held = True


def is_in_block() -> bool:
    """Whether the running code is inside an `in_use` block. A `Stored.use` does not count."""
    return any(block.what != STATE_USE for block in _blocks_of(open_work()))


def hold_blocks_of_current_task(activity: Activity) -> None:
    """Mark the open blocks of a generator that has reached its `yield` as `ends_with_stop`."""
    task = asyncio.current_task()
    for use in activity.requests():
        if isinstance(use, Block) and task and use.worker == weakref.ref(task):
            use.is_held = True


def blocks_with_state(activity: Activity) -> set[Block]:
    """Return requests' open blocks of `Stored.use`, and those around them or inside them."""
    blocks = {use for use in activity.requests() if isinstance(use, Block)}
    uses = {block for block in blocks if block.what == STATE_USE and not block.may_last}
    inner = {block for block in blocks if not uses.isdisjoint(block.enclosing)}
    return blocks & uses.union(inner, *(use.enclosing for use in uses))
