"""Follows the errors of a run's children until the program retrieves them."""

import asyncio
import logging
import weakref
from collections.abc import Callable
from typing import Any, Final

from shard_coordinator.executor.runs.survivors import name_of
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.bodies")

_FIRST_CHECK_S: Final = 0.01  # so that a handled error does not keep its frames alive
_CHECK_S: Final = 5.0


class ChildError:
    """Replaces `task.exception`, because asyncio has no public way to ask who has seen an error."""

    def __init__(self, task: Any, error: Exception, *, may_restart: bool) -> None:
        """Call this in the step that has raised the error."""
        self.error, self.name, self.may_restart = error, name_of(task), may_restart
        self._traceback: Final = error.__traceback__
        self._task: Final[Any] = weakref.ref(task)  # asyncio logs the error when it frees the task
        self._was_called = False
        task.exception = self

    def __call__(self) -> Any:
        """Return the task's error."""
        self._was_called, task = True, self._task()
        return self.error if task is None else type(task).exception(task)

    @property
    def was_retrieved(self) -> bool:
        """Whether any code has awaited the task, or called its `result` or `exception`."""
        # `Stepped` adds one entry to the traceback, and raising the error again adds more.
        traceback = self.error.__traceback__
        return self._was_called or traceback is None or traceback.tb_next is not self._traceback


class ChildErrors:
    """One run's unretrieved errors. It shows the oldest of each function, and logs the first."""

    def __init__(
        self, shard: Shard, shown: dict[ChildError, str], review: Callable[[ChildError], bool]
    ) -> None:
        """`shown` has the executor's errors and keys. `review` returns whether the run ends."""
        self._shard, self._shown, self._review = shard, shown, review
        self._oldest: Final[dict[str, weakref.ref[ChildError]]] = {}  # by name
        self.alive: Final = weakref.WeakSet[ChildError]()

    def add(self, failed: ChildError) -> None:
        """Report the error unless it is retrieved soon."""
        self.alive.add(failed)
        asyncio.get_running_loop().call_later(_FIRST_CHECK_S, self._check_later, failed)

    def _check_later(self, failed: ChildError) -> None:
        if not failed.was_retrieved:
            asyncio.get_running_loop().call_later(_CHECK_S, self._check, failed)

    def _check(self, failed: ChildError) -> None:
        self._shown.pop(failed, None)
        oldest = self._oldest.get(failed.name)
        if failed.was_retrieved or (oldest is not None and oldest() in self._shown):
            return
        self._oldest[failed.name], shard = weakref.ref(failed), self._shard
        if not self._review(failed):
            self._shown[failed] = shard.key
            self._check_later(failed)
        if oldest is None:
            template = "shard_task_failed shard=%s namespace=%s hint=%s"
            hint = f"no code has retrieved the error of {failed.name} yet; see asyncio.TaskGroup"
            _log.warning(template, shard.key, shard.namespace, hint, exc_info=failed.error)
