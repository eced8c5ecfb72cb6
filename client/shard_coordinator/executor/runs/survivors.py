"""Names the tasks, generators and threads that outlive their run, or that its end cancels.

A timer or a connection keeps the context of the run that created it, and can start work long after
that run. It may be the tenant's forgotten scheduler, or a pooled connection that now calls another
tenant's listener. Nothing tells them apart before the work has run, so it is named, not cancelled.
"""

import asyncio
import logging
import re
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from shard_coordinator._support.contexts import shared_context
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.bodies")

_EXAMPLES_MAX: Final = 2  # a heartbeat's notice has 256 characters
_KINDS_MAX: Final = 1000
_QUIET_MIN_S: Final = 90.0  # more than the period of a scheduler that runs every minute
# The threads of pools and of the kit serve all shards, whichever has started them.
_SHARED_THREAD: Final = re.compile(r".*_\d+|AnyIO worker thread|shard-.*")
_ADVICE: Final = (
    "end tasks and schedulers in a `finally` unless shared, and give blocking calls a timeout"
)


@dataclass
class _LateWork:
    """The calls of one function after a run. Each may be too short for any heartbeat to see it."""

    clock: Callable[[], float]
    last_at: float
    longest_gap_s: float = 0.0
    is_shared = False  # it has entered another shard's block

    @property
    def goes_on(self) -> bool:
        return self.clock() - self.last_at <= max(_QUIET_MIN_S, 2 * self.longest_gap_s)


class Survivors:
    """One executor's survivors. Each is either shared by all shards, or works without its shard."""

    def __init__(self) -> None:
        self._names: Final = weakref.WeakKeyDictionary[Any, str]()
        self._late: Final[dict[str, _LateWork]] = {}  # by description, the latest last
        self._logged: Final[set[tuple[str, str]]] = set()

    def add(self, shard: Shard, survivor: object, name: str) -> None:
        """Name a task, an async generator or a thread's call, unless it ends in a moment."""
        asyncio.get_running_loop().call_later(
            CLEANUP_S, self._name, shard, weakref.ref(survivor), name, context=shared_context()
        )

    def add_thread(self, shard: Shard, thread: threading.Thread) -> None:
        """Name a thread that a run has started, unless it ends in a moment."""
        if not _SHARED_THREAD.fullmatch(thread.name):
            self.add(shard, thread, f"thread {thread.name}")

    def add_late(self, shard: Shard, work: object, name: str, run_ended_at: float) -> None:
        """Name a task or a thread's call that begins after its run, for as long as that recurs."""
        clock, description = shard.activity.clock, _describe(shard, name)
        late = self._late.pop(description, None) or _LateWork(clock, run_ended_at)
        late.longest_gap_s = max(late.longest_gap_s, clock() - max(late.last_at, run_ended_at))
        late.last_at = clock()
        self._late[description] = late
        if len(self._late) > _KINDS_MAX:
            del self._late[next(iter(self._late))]
        hint = "it may work beside the next owner; stop a tenant's own scheduler in a `finally`"
        template = "task_starts_after_run namespace=%s shard=%r coroutine=%s hint=%s"
        self.log_once(template, shard, name, hint)
        self.add(shard, work, name)

    def note_shared(self, shard: Shard, name: str) -> None:
        """Note that a function, which may have begun after this shard's run, serves another."""
        if (late := self._late.get(_describe(shard, name))) is not None:
            late.is_shared = True

    def log_once(self, template: str, shard: Shard, name: str, hint: str) -> None:
        """Log a warning for the first task of each coroutine function."""
        if (template, name) not in self._logged and len(self._logged) < _KINDS_MAX:
            self._logged.add((template, name))
            _log.warning(template, shard.namespace, shard.key, name, hint)

    def notice(self) -> str:
        """Describe for operators those that have not ended, or return an empty text."""
        names = [name for survivor, name in self._names.items() if is_unfinished(survivor)]
        late = {name for name, one in self._late.items() if one.goes_on and not one.is_shared}
        names = sorted(late.difference(names)) + names
        if not names:
            return ""
        examples = ", ".join(names[:_EXAMPLES_MAX])
        return f"tasks outlive their shard's run ({len(names)}, such as {examples}); {_ADVICE}"

    def _name(self, shard: Shard, reference: weakref.ref[Any], name: str) -> None:
        if (survivor := reference()) is None or not is_unfinished(survivor):
            return
        self._names[survivor] = _describe(shard, name)
        template = "task_outlives_shard namespace=%s shard=%r coroutine=%s hint=%s"
        hint = f"it may work beside the next owner; {_ADVICE}"
        _log.warning(template, shard.namespace, shard.key, name, hint)


def _describe(shard: Shard, name: str) -> str:
    return f"{name} of shard {shard.key!r}"


def name_of(started: Any) -> str:
    """Return the name of a function, or of the function that a task or generator runs."""
    code = started.get_coro() if hasattr(started, "get_coro") else getattr(started, "func", started)
    return getattr(code, "__qualname__", type(code).__qualname__)


def is_unfinished(started: Any) -> bool:
    """Whether a future, a thread or an async generator has not ended."""
    if isinstance(started, threading.Thread):
        return started.is_alive()
    return not started.done() if hasattr(started, "done") else started.ag_frame is not None
