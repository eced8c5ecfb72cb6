"""Predicts from a task's earlier jobs when its running ones end, for the sake of balancing.

A worker that is refused a job ends, and its shard then does less until it has moved. Balancing is
worth that only if the jobs of the other workers are about to end too.
"""

import weakref
from typing import Final

SOON_S: Final = 30.0  # balancing waits for a job that should end within this time
_SLACK_S: Final = 1.0  # short jobs vary by more than their own length
_DECAY: Final = 0.9  # per job, so that one long job is forgotten after some dozens of short ones


class JobTimes:
    """How long the jobs of each worker take. A worker is a task or a thread."""

    def __init__(self) -> None:
        self._usual_s: Final = weakref.WeakKeyDictionary[object, float]()
        self._single_job_s = 0.0  # the same for all the tasks that each do one job

    def record(self, worker: object, duration_s: float) -> None:
        """Record a job that has ended."""
        self._usual_s[worker] = max(duration_s, _DECAY * self._usual_s.get(worker, 0.0))

    def record_last_job(self, worker: object) -> None:
        """Record the end of a task that was started for one job."""
        self._single_job_s = max(self._usual_s[worker], _DECAY * self._single_job_s)

    def pause_s(self) -> float:
        """Return for how long to start no such task, so that the running ones end."""
        return min(SOON_S, 2 * self._single_job_s + _SLACK_S)

    def has_done_job(self, worker: object) -> bool:
        """Whether the worker has ended a job before."""
        return worker in self._usual_s

    def is_long(self, worker: object, age_s: float) -> bool:
        """Whether the worker's running job is far from its usual end, before or after it."""
        return abs(age_s - self._usual_s.get(worker, 0.0)) > SOON_S

    def ends_soon(self, worker: object, age_s: float) -> bool:
        """Whether the worker's running job looks like its earlier ones, and is not long."""
        usual_s = self._usual_s.get(worker)
        if usual_s is None or self.is_long(worker, age_s):
            return False
        return age_s <= 2 * usual_s + _SLACK_S
