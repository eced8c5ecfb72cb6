"""Names the tasks and async generators that outlive the run which started them."""

import asyncio
import itertools
import logging
import weakref
from typing import Any, Final

from shard_coordinator._support.user_code.run_context import shared_context
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.shard import Shard

_log: Final = logging.getLogger("client.bodies")

_EXAMPLES_MAX: Final = 2  # a heartbeat's notice has 256 characters
_ADVICE: Final = "end them in the stop code, or set owns_tasks in executor.task"


class Survivors:
    """One executor's survivors. Each is either shared by all shards, or works without its shard."""

    def __init__(self) -> None:
        self._names: Final = weakref.WeakKeyDictionary[Any, str]()

    def add(self, shard: Shard, survivor: object) -> None:
        """Name a task or an async generator, unless it ends in a moment."""
        asyncio.get_running_loop().call_later(
            CLEANUP_S, self._name, shard, weakref.ref(survivor), context=shared_context()
        )

    def notice(self) -> str:
        """Describe for operators those that have not ended, or return an empty text."""
        names = [name for survivor, name in self._names.items() if is_unfinished(survivor)]
        if not names:
            return ""
        examples = ", ".join(itertools.islice(names, _EXAMPLES_MAX))
        return f"tasks outlive their shard's run ({len(names)}, such as {examples}); {_ADVICE}"

    def _name(self, shard: Shard, reference: weakref.ref[Any]) -> None:
        survivor = reference()
        if survivor is None or not is_unfinished(survivor):
            return
        code = survivor.get_coro() if isinstance(survivor, asyncio.Task) else survivor
        name = getattr(code, "__qualname__", "a coroutine")
        self._names[survivor] = f"{name} of shard {shard.key!r}"
        _log.warning(
            "task_outlives_shard namespace=%s shard=%r coroutine=%s hint=%s",
            shard.namespace,
            shard.key,
            name,
            f"such tasks may work beside the next owner; {_ADVICE}",
        )


def is_unfinished(started: Any) -> bool:
    """Whether a task or an async generator has not ended."""
    if asyncio.isfuture(started):
        return not started.done()
    return started.ag_frame is not None
