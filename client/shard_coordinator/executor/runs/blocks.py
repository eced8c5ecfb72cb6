"""Decides which workers of a task a move may end, and when, from their earlier jobs.

A worker that is refused a job ends, and its shard then does less until it has moved. Balancing is
worth that only if the jobs of the other workers are about to end too.
"""

import asyncio
import itertools
import weakref
from collections.abc import Mapping
from typing import Any, Final

from shard_coordinator.activity import Activity, Block, ShardTaskScope, Use, current_task
from shard_coordinator.executor.deadlines import LONG_WORK_S
from shard_coordinator.executor.runs.frame_rules import code_awaiting_slot
from shard_coordinator.executor.runs.members import Member

SOON_S: Final = 30.0  # balancing waits for a job that should end within this time
_SLACK_S: Final = 1.0  # short jobs vary by more than their own length
_PEER_RATIO: Final = 3.0  # under a decorator, only the lengths tell a batch from its items
_DECAY: Final = 0.9  # per job, so that one long job is forgotten after some dozens of short ones
_COMPARED_JOBS_MAX: Final = 16  # at the end of each job; a shard can have thousands open


class _History:
    """What the earlier jobs of a worker have shown."""

    usual_s = 0.0
    may_be_helper = False  # other jobs may be waiting for its jobs, as a batch does for its items


class Jobs:
    """The `in_use` blocks of one run. A worker is a task or a thread that enters them."""

    def __init__(self, scope: ShardTaskScope, main: Member, members: Mapping[Any, Member]) -> None:
        self._scope, self._main, self._members = scope, main, members
        self._activity: Final[Activity] = scope.activity
        # By worker, and by coroutine function for the tasks that do only one job.
        self._histories: Final = weakref.WeakKeyDictionary[object, _History]()

    def blocks(self) -> list[Block]:
        """Return the run's open blocks."""
        uses = self._activity.requests()
        return [use for use in uses if isinstance(use, Block) and use.scope is self._scope]

    def record(self, block: Block, duration_s: float) -> None:
        """Record a block that was admitted, and has ended."""
        if block.is_part_of_job or (worker := block.worker()) is None:
            return
        if (own := self._histories.get(worker)) is None:
            own, shared = _History(), self._histories.setdefault(_kind(worker), _History())
            shared.usual_s = max(duration_s, _DECAY * shared.usual_s)
            self._histories[worker] = own
        own.usual_s, own.may_be_helper = max(duration_s, _DECAY * own.usual_s), False
        for use in self._activity.requests()[:_COMPARED_JOBS_MAX]:
            if use is block or own.may_be_helper:
                break
            if isinstance(use, Block) and use.is_work:
                own.may_be_helper = not self._is_peer(worker, use)

    def _is_peer(self, worker: object, job: Block) -> bool:
        """Whether the job's worker runs the same function, with jobs that are not much longer."""
        other_s = max(self._activity.age_s(job), self._history(job.worker()).usual_s)
        is_similar = other_s <= _PEER_RATIO * self._history(worker).usual_s
        return is_similar and _kind(job.worker()) is _kind(worker)

    def _history(self, key: object) -> _History:
        return self._histories[key] if key in self._histories else _History()

    def has_done_job(self, worker: object) -> bool:
        """Whether the worker has ended a job before."""
        return worker in self._histories

    def is_long(self, job: Block, age_s: float) -> bool:
        """Whether the job is far from its usual end, so that balancing should not wait for it."""
        return not job.is_part_of_job and abs(age_s - self._history(job.worker()).usual_s) > SOON_S

    def admits(self, block: Block, *, is_closed: bool) -> bool:
        """Whether a block may begin although the run should end."""
        others = [job for job in self.blocks() if job is not block and job.is_work]
        member = self._members.get(current_task())
        if any(job in block.enclosing or self._would_cancel(member, job) for job in others):
            return True
        is_helper = self._history(block.worker()).may_be_helper
        if is_closed:
            batches = (job for job in others if not self._history(job.worker()).may_be_helper)
            return is_helper and any(map(self._ends_soon, batches))
        if not self.has_done_job(block.worker()):
            return True  # its parent has taken this job from a queue, and would take the next
        if others and is_helper:
            return True
        return not self._may_end_worker(block)

    def _would_cancel(self, member: Member | None, job: Block) -> bool:
        """Whether the end of a task would reach the job's task, which it has started."""
        worker = self._members.get(job.worker())
        return member is self._main or (worker is not None and member in list(worker.ancestors()))

    def withdraw_slot_waits(self) -> list[Member]:
        """Take each loop that starts a task per job out of its semaphore's queue, and return them.

        Such a loop is waiting for jobs anyway, and has no slot yet that others could need.
        """
        tasks = [job.worker() for job in self.blocks() if job.is_work]
        workers = {self._members[task] for task in tasks if task in self._members}
        starts = {
            (parent, child.started_in)
            for worker in workers
            for child, parent in itertools.pairwise([worker, *worker.ancestors()])
            if not parent.serves_others and workers.isdisjoint([parent, *parent.ancestors()])
        }
        loops = [one for one, code in starts if code and code_awaiting_slot(one.work) is code]
        if not loops or not self._may_end_worker(None):
            return []
        return [one for one in loops if one.awaited is not None and one.awaited.cancel()]

    def _may_end_worker(self, new_block: Block | None) -> bool:
        others = [use for use in self._activity.work() if use is not new_block]
        if any(isinstance(use, Use) and use.needs_task for use in others):
            return False
        return self._activity.is_wanted or all(map(self._ends_soon, others))

    def _ends_soon(self, use: object) -> bool:
        age_s = self._activity.age_s(use)
        if not (isinstance(use, Block) and use.scope is self._scope):
            return age_s < LONG_WORK_S
        key = use.worker() if self.has_done_job(use.worker()) else _kind(use.worker())
        usual_s = self._history(key).usual_s
        is_usual = abs(age_s - usual_s) <= SOON_S and age_s <= 2 * usual_s + _SLACK_S
        return use.is_part_of_job or (self.has_done_job(key) and is_usual)


def _kind(worker: object) -> object:
    """Return what is the same for the tasks that run one coroutine function."""
    if isinstance(worker, asyncio.Task):
        return getattr(worker.get_coro(), "cr_code", worker)
    return worker
