"""Decides which `in_use` blocks of a task may still begin once its shard should move.

A *worker* is a task or a thread that enters blocks. Busy workers never leave a moment without an
open block, so a move must refuse their next blocks, and a worker that is refused ends.

The invariant is that a refusal never keeps an open block from finishing. Refusing every new block
would break it in three ways: the new block may be nested in an open one, its worker's end may
cancel the task of an open one, or an open one may be waiting for it, as a batch does for its
writer. The first two are known. The third is estimated from the worker's earlier blocks.

Other blocks depend on the `_Urgency` of the move. `loops.py` deals with the loops that enter no
block themselves, but start a task for each.
"""

import asyncio
import enum
import string
import weakref
from collections.abc import Mapping
from typing import Any, Final

from shard_coordinator.activity import Activity, Block, ShardTaskScope, Use, current_task
from shard_coordinator.executor.deadlines import LONG_WORK_S, SOON_S
from shard_coordinator.executor.runs.inference.members import WatchedMember
from shard_coordinator.executor.runs.survivors import name_of

_SLACK_S: Final = 1.0  # short blocks vary by more than their own length
_DECAY: Final = 0.9  # per block, so that a long one is forgotten after some dozens of short ones
_COMPARED_BLOCKS_MAX: Final = 16  # at the end of each block; a shard can have thousands open


class _Urgency(enum.Enum):
    """How much a move may take from the workers."""

    WAITING = enum.auto()  # all go on, because one that ended now would be missed for long
    ENDING_WORKERS = enum.auto()  # each ends after its block, but a new one gets its first
    CLOSED = enum.auto()  # the time for new work is over


class _History:
    """What the earlier blocks of a worker have shown."""

    usual_s = 0.0  # the length of its longest recent block
    may_be_helper = False  # its last block ran within another, which may have waited for it

    def add(self, duration_s: float) -> None:
        self.usual_s = max(duration_s, _DECAY * self.usual_s)


class Blocks:
    """The `in_use` blocks of one run."""

    def __init__(
        self, scope: ShardTaskScope, main: WatchedMember, members: Mapping[Any, WatchedMember]
    ) -> None:
        self._scope, self._main, self._members = scope, main, members
        self._activity: Final[Activity] = scope.activity
        # By worker, and by coroutine function for the tasks that are in their first block.
        self._histories: Final = weakref.WeakKeyDictionary[object, _History]()

    def open(self) -> list[Block]:
        """Return the run's open blocks."""
        uses = self._activity.requests()
        return [use for use in uses if isinstance(use, Block) and use.scope is self._scope]

    # Admission

    def admits(self, block: Block, *, is_closed: bool) -> bool:
        """Whether a block may begin although the run should end."""
        others = [other for other in self.open() if other is not block and other.is_work]
        if any(other in block.enclosing or self._refusal_would_cancel(other) for other in others):
            return True
        is_helper = self._is_from_helper(block)
        match _Urgency.CLOSED if is_closed else self._urgency(block):
            case _Urgency.WAITING:
                return True
            case _Urgency.ENDING_WORKERS:
                if others and is_helper:
                    return True
                # A new task has probably been given a message that its queue no longer has.
                return not self.has_ended_block(block.worker())
            case _Urgency.CLOSED:
                batches = (other for other in others if not self._is_from_helper(other))
                return is_helper and any(map(self._ends_soon, batches))

    def may_end_workers(self) -> bool:
        """Whether the move is worth the idle time of a worker that ends now."""
        return self._urgency(None) is _Urgency.ENDING_WORKERS

    def _urgency(self, new_block: Block | None) -> _Urgency:
        """Return the urgency while the shard is open."""
        others = [use for use in self._activity.work() if use is not new_block]
        if any(isinstance(use, Use) and use.needs_task for use in others):
            return _Urgency.WAITING
        is_required = self._activity.is_wanted  # otherwise the move is for balance
        if is_required or all(map(self._ends_soon, others)):
            return _Urgency.ENDING_WORKERS
        return _Urgency.WAITING

    def _refusal_would_cancel(self, other: Block) -> bool:
        """Whether the current task has started the block's task, and so would take it along."""
        current = self._members.get(current_task())
        if current is self._main:
            return True
        worker = self._members.get(other.worker())
        return worker is not None and any(one is current for one in worker.ancestors())

    # Estimates from earlier blocks

    def record(self, block: Block, duration_s: float) -> None:
        """Record a block that was admitted, and has ended."""
        worker = block.worker()
        if block.is_nested or worker is None:
            return
        history = self._histories.get(worker)
        if history is None:
            self._histories.setdefault(_kind(worker), _History()).add(duration_s)
            history = self._histories[worker] = _History()
        history.add(duration_s)
        history.may_be_helper = False
        for older in self._activity.requests()[:_COMPARED_BLOCKS_MAX]:
            if older is block:
                break
            if isinstance(older, Block) and older.is_work and not self._is_peer(worker, older):
                history.may_be_helper = True
                break

    def has_ended_block(self, worker: object) -> bool:
        """Whether the worker has ended a block before."""
        return worker in self._histories

    def is_long(self, block: Block, age_s: float) -> bool:
        """Whether the block is far from its usual end, so that balancing should not wait for it."""
        return not block.is_nested and abs(age_s - self._history(block.worker()).usual_s) > SOON_S

    def is_overdue(self, block: Block) -> bool:
        """Whether the block has run for longer than the recent ones like it."""
        return self._activity.age_s(block) > (self._expected_s(block) or 0.0) + _SLACK_S

    def _ends_soon(self, use: object) -> bool:
        age_s = self._activity.age_s(use)
        if not (isinstance(use, Block) and use.scope is self._scope):
            return age_s < LONG_WORK_S
        if use.is_nested:
            return True  # the block around it decides
        expected_s = self._expected_s(use)
        if expected_s is None:
            return False
        return abs(age_s - expected_s) <= SOON_S and age_s <= 2 * expected_s + _SLACK_S

    def _expected_s(self, block: Block) -> float | None:
        for key in (block.worker(), _kind(block.worker())):
            if key in self._histories:
                return self._histories[key].usual_s
        return None

    def _is_from_helper(self, block: Block) -> bool:
        return self._history(block.worker()).may_be_helper

    def _is_peer(self, worker: object, other: Block) -> bool:
        """Whether the other block's worker runs the same function, also under a decorator."""
        peer = other.worker()
        return _kind(peer) is _kind(worker) and _function_name(peer) == _function_name(worker)

    def _history(self, key: object) -> _History:
        return self._histories[key] if key in self._histories else _History()


def _kind(worker: object) -> object:
    """Return what is the same for the tasks that run one coroutine function."""
    if isinstance(worker, asyncio.Task):
        return getattr(worker.get_coro(), "cr_code", worker)
    return worker


def _function_name(worker: object) -> str:
    """All tasks of anyio run one coroutine, but by default each is named after its function."""
    name = name_of(worker)
    if isinstance(worker, asyncio.Task) and name.startswith("TaskHandle."):
        return worker.get_name().rstrip(string.digits)
    return name
