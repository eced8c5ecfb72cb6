"""Learns from a task's earlier jobs which workers a move may end, and when.

A worker that is refused a job ends, and its shard then does less until it has moved. Balancing is
worth that only if the jobs of the other workers are about to end too.
"""

import asyncio
import weakref
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

SOON_S: Final = 30.0  # balancing waits for a job that should end within this time
_SLACK_S: Final = 1.0  # short jobs vary by more than their own length
_PEER_RATIO: Final = 3.0  # under a decorator, only the lengths tell a batch from its items
_DECAY: Final = 0.9  # per job, so that one long job is forgotten after some dozens of short ones


@dataclass(slots=True)
class _Worker:
    usual_s: float = 0.0
    may_be_helper: bool = False


class JobTimes:
    """How long the jobs of each worker take. A worker is a task or a thread."""

    def __init__(self) -> None:
        self._workers: Final = weakref.WeakKeyDictionary[object, _Worker]()

    def record(self, worker: object, duration_s: float, spanning: Mapping[object, float]) -> None:
        """Record a job that has ended. `spanning` has the ages of the older jobs, by worker."""
        known = self._workers.get(worker) or self._workers.setdefault(worker, _Worker())
        known.usual_s = max(duration_s, _DECAY * known.usual_s)
        known.may_be_helper = bool(spanning) and not all(
            self._is_peer(worker, other, age_s) for other, age_s in spanning.items()
        )

    def _usual_s(self, worker: object) -> float:
        return self._workers[worker].usual_s if self.has_done_job(worker) else 0.0

    def _is_peer(self, worker: object, other: object, age_s: float) -> bool:
        """Whether the other worker runs the same function, with jobs that are not much longer."""
        other_s = max(age_s, self._usual_s(other))
        return _kind(other) is _kind(worker) and other_s <= _PEER_RATIO * self._usual_s(worker)

    def may_be_helper(self, worker: object) -> bool:
        """Whether other jobs may be waiting for its jobs, as a batch does for its items."""
        return self.has_done_job(worker) and self._workers[worker].may_be_helper

    def has_done_job(self, worker: object) -> bool:
        """Whether the worker has ended a job before."""
        return worker in self._workers

    def is_long(self, worker: object, age_s: float) -> bool:
        """Whether the worker's running job is far from its usual end, before or after it."""
        return abs(age_s - self._usual_s(worker)) > SOON_S

    def ends_soon(self, worker: object, age_s: float) -> bool:
        """Whether the worker's running job looks like its earlier ones, and is not long."""
        if not self.has_done_job(worker) or self.is_long(worker, age_s):
            return False
        return age_s <= 2 * self._usual_s(worker) + _SLACK_S


def _kind(worker: object) -> object:
    """Return what is the same for the tasks that run one coroutine function."""
    if isinstance(worker, asyncio.Task):
        return getattr(worker.get_coro(), "cr_code", worker)
    return worker


def is_waiting_for_slot(coroutine: object) -> bool:
    """Whether a suspended coroutine is acquiring a semaphore, which may always take longer.

    Pausing it at any other `await` could trigger a timeout, or keep a connection from others.
    """
    while coroutine is not None:
        if getattr(coroutine, "cr_code", None) is asyncio.Semaphore.acquire.__code__:
            return True
        coroutine = getattr(coroutine, "cr_await", None)
    return False
