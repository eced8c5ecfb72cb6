"""Names the tasks, generators and thread calls that outlive their run, or that its end cancels."""

import asyncio
import logging
import weakref
from typing import Any, Final

from shard_coordinator._support.user_code.run_context import shared_context
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.bodies")

_EXAMPLES_MAX: Final = 2  # a heartbeat's notice has 256 characters
_KINDS_MAX: Final = 1000
_ADVICE: Final = (
    "end tasks in a `finally` unless shards share them, and give blocking calls a timeout"
)


class Survivors:
    """One executor's survivors. Each is either shared by all shards, or works without its shard."""

    def __init__(self) -> None:
        self._names: Final = weakref.WeakKeyDictionary[Any, str]()
        self._logged: Final[set[tuple[str, str]]] = set()

    def add(self, shard: Shard, survivor: object, name: str) -> None:
        """Name a task, an async generator or a thread's call, unless it ends in a moment."""
        asyncio.get_running_loop().call_later(
            CLEANUP_S, self._name, shard, weakref.ref(survivor), name, context=shared_context()
        )

    def log_once(self, template: str, shard: Shard, task: object, hint: str) -> None:
        """Log a warning for the first task of each coroutine function."""
        if (template, name := name_of(task)) not in self._logged and len(self._logged) < _KINDS_MAX:
            self._logged.add((template, name))
            _log.warning(template, shard.namespace, shard.key, name, hint)

    def notice(self) -> str:
        """Describe for operators those that have not ended, or return an empty text."""
        names = [name for survivor, name in self._names.items() if is_unfinished(survivor)]
        if not names:
            return ""
        examples = ", ".join(names[:_EXAMPLES_MAX])
        return f"tasks outlive their shard's run ({len(names)}, such as {examples}); {_ADVICE}"

    def _name(self, shard: Shard, reference: weakref.ref[Any], name: str) -> None:
        if (survivor := reference()) is None or not is_unfinished(survivor):
            return
        self._names[survivor] = f"{name} of shard {shard.key!r}"
        template = "task_outlives_shard namespace=%s shard=%r coroutine=%s hint=%s"
        hint = f"it may work beside the next owner; {_ADVICE}"
        _log.warning(template, shard.namespace, shard.key, name, hint)


def name_of(started: Any) -> str:
    """Return the name of a function, or of the function that a task or generator runs."""
    code = started.get_coro() if hasattr(started, "get_coro") else getattr(started, "func", started)
    return getattr(code, "__qualname__", type(code).__qualname__)


def is_unfinished(started: Any) -> bool:
    """Whether a future or an async generator has not ended."""
    return not started.done() if hasattr(started, "done") else started.ag_frame is not None
