"""`Jobs`, the scheduled jobs of a web service."""

from dataclasses import replace
from typing import Final

from shard_coordinator.asgi.serving.local_shards import LocalShards
from shard_coordinator.asgi.worker.always import Always
from shard_coordinator.executor.executor import Executor
from shard_coordinator.executor.jobs.definitions import STATE_INPUTS, Job
from shard_coordinator.executor.jobs.registry import JobRegistry
from shard_coordinator.executor.shards.wakes import WakeFunction


class Jobs(JobRegistry):
    """Scheduled jobs for `ShardMiddleware`. Each runs for the keys of `always`, at their owners.

        jobs = Jobs()

        @jobs.job(cron="0 3 * * *")
        def compact(shard, state): ...

    After the shard, a function may take `state`, `stored` and `due`, by those names. The first two
    are a handler's `shard_state` and `stored`. With a `Stored`, a run has succeeded only once its
    change is saved.

    A job that passes `wakes` runs for every key that is running, and needs no `always`. Nor does
    `wake_in`. A key that is woken runs its generator and its jobs.

    A run takes none of the slots of `max_concurrent_requests`. A move waits for it, and the key
    serves meanwhile. If an exit cuts it, the next owner repeats it. A generator is never closed
    under the thread of a job that takes `state`, so that stop is reported as failed.
    """

    _job_inputs = STATE_INPUTS

    def __init__(self) -> None:
        super().__init__()
        self._jobs: Final[list[Job]] = []
        self._wakes: Final[list[tuple[WakeFunction, bool]]] = []
        self._is_in_use = False

    def _add_job(self, job: Job) -> None:
        if self._is_in_use:
            raise RuntimeError("register jobs before the application starts")
        self._jobs.append(job)

    def _add_wake(self, function: WakeFunction, takes_state: bool) -> None:  # noqa: FBT001
        if self._is_in_use:
            raise RuntimeError("use `wake_in` before the application starts")
        self._wakes.append((function, takes_state))

    def _take(self) -> list[Job]:
        """Return the jobs, and refuse further ones."""
        self._require_schedules()
        self._is_in_use = True
        return self._jobs


class WorkerJobs:
    """Gives the jobs to each executor that a worker creates."""

    def __init__(
        self,
        jobs: Jobs,
        always: Always,
        shards: LocalShards,
        *,
        is_hashed: bool,
        extends_finish_timeout: bool,
    ) -> None:
        """Raises TypeError or ValueError."""
        if not isinstance(jobs, Jobs):
            raise TypeError(f"jobs must be a `shard_coordinator.asgi.Jobs`, got {jobs!r}")
        if is_hashed:
            raise ValueError("jobs and wakes need one shard per key, so pass no shard_count")
        _require_keys(jobs._jobs, always)  # noqa: SLF001 - as below
        self._wakes: Final = jobs._wakes  # noqa: SLF001 - as below
        self._take_jobs: Final = jobs._take  # noqa: SLF001 - a public method would have to be kept
        self._always: Final = always
        self._shards: Final = shards
        self._extends_finish_timeout: Final = extends_finish_timeout

    def finish_timeout_s(self, of_requests_s: float) -> float:
        """Return how long a required move waits: by default, for any run within its timeout."""
        jobs = self._take_jobs() if self._extends_finish_timeout else []
        return max([of_requests_s, *(job.timeout_s or 0.0 for job in jobs)])

    def add_to(self, executor: Executor) -> None:
        """Raises TypeError or ValueError."""
        shards = self._shards
        executor._scheduler.restrict(self._always.lists)  # noqa: SLF001 - part of the kit
        _require_keys(self._take_jobs(), self._always)
        for function, takes_state in self._wakes:
            executor.wake_in(self._with_state(function) if takes_state else function)
        for job in self._take_jobs():
            if "stored" in job.inputs and shards.stored is None:
                raise TypeError(f"job {job.name!r} takes `stored`, but `state` is not a `Stored`")
            call = shards.job_calls.counting(job)
            executor._add_job(replace(job, call=call, open_inputs=shards.job_inputs))  # noqa: SLF001

    def _with_state(self, function: WakeFunction) -> WakeFunction:
        stored = self._shards.stored
        state_of = (
            self._shards.state_for_wake if stored is None else stored.states_for_wakes().value
        )
        return lambda shard: function(shard, state=state_of(shard))


def _require_keys(jobs: list[Job], always: Always) -> None:
    if not always.is_used and any(job.wakes is None for job in jobs):
        raise ValueError(
            "jobs run for the keys of `always`, because any other key may not be running when its"
            " job is due; pass a list of keys or a function as `always`, or give each job `wakes`"
        )
