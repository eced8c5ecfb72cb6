"""Checks the arguments that say how an executor joins and leaves, and applies their defaults.

Arguments that only one part uses, such as `move_cost_s`, are checked by that part.
"""

import difflib
import inspect
import math
import os
from collections.abc import Callable, Iterable
from typing import Final

from msgspec import UNSET, UnsetType

from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator.executor.crashes.name_lock import MachineLock, NameLock
from shard_coordinator.executor.health.server import parse_address
from shard_coordinator.executor.loads.memory_limit import parse_memory_limit
from shard_coordinator.executor.session.profile import unique_name
from shard_coordinator.executor.shutdown import validate_back_within
from shard_coordinator.network.connection import Access, Connection
from shard_coordinator.ownership.lease import LeaseState

# Default time limit for joining. It covers an election or a node's startup, and still reports a
# wrong address promptly.
JOIN_TIMEOUT_S: Final = 30.0

LeaseCallback = Callable[[LeaseState], object]


class ExecutorSettings:
    """The checked arguments of `Executor`, which documents them. Nothing is opened or started."""

    def __init__(
        self,
        *,
        name: str | None,
        health_address: str | None,
        max_memory: int | None,
        memory_limit: int | str | None,
        on_lease: LeaseCallback | None,
        join_timeout_s: float | UnsetType,
        back_within_s: float | None,
        lock_dir: str | os.PathLike[str] | UnsetType | None,
        watch_siblings: bool,
    ) -> None:
        self.is_named: Final = name is not None
        self.name: Final = unique_name() if name is None else name
        self.memory_limit: Final = parse_memory_limit(memory_limit, max_memory)
        self._require_name("back_within_s", back_within_s)
        self._back_within_s: Final = validate_back_within(back_within_s)

        self.health_address = None if health_address is None else parse_address(health_address)
        if join_timeout_s is UNSET:
            join_timeout_s = JOIN_TIMEOUT_S if health_address is None else math.inf
        self.join_timeout_s: Final = join_timeout_s

        self.has_default_lock: Final = lock_dir is UNSET
        self._lock_dir: Final = None if lock_dir is UNSET else lock_dir
        self._require_name("lock_dir", self._lock_dir)
        if watch_siblings and self._lock_dir is None:
            raise ValueError("watch_siblings needs the `lock_dir` that the executors share")
        self._lock_type: Final = MachineLock if watch_siblings else NameLock

        if on_lease is not None and is_async(on_lease):
            raise TypeError("on_lease must be a plain function, not a coroutine function")
        self.on_lease: Final = on_lease

    def back_within_s(self, override_s: float | None = None) -> float | None:
        """Return how long an exit reserves the shards. `override_s` is the argument of `leave`."""
        self._require_name("back_within_s", override_s)
        return self._back_within_s if override_s is None else validate_back_within(override_s)

    def create_lock(self, namespace: str) -> NameLock | None:
        """Return the lock in `lock_dir`, not yet taken."""
        if self._lock_dir is None:
            return None
        return self._lock_type(self._lock_dir, namespace, self.name)

    def _require_name(self, option: str, value: object) -> None:
        if value is not None and not self.is_named:
            raise ValueError(f"`{option}` needs a `name` that stays the same across restarts")


def validate_min_idle(min_idle_s: float | None) -> float | None:
    """Return the option `min_idle_s`, or raise ValueError."""
    is_number = isinstance(min_idle_s, int | float) and not isinstance(min_idle_s, bool)
    if min_idle_s is not None and not (is_number and min_idle_s >= 0):
        raise ValueError(f"min_idle_s must be a number of seconds, at least 0, got {min_idle_s!r}")
    return min_idle_s


def reject_unknown_options(access: Iterable[str], executor_class: type) -> None:
    """Python's own error would name `Connection`, which gets the remaining arguments."""
    for option in access:
        if option not in inspect.signature(Connection).parameters:
            known = [*inspect.signature(executor_class).parameters, *Access.__annotations__]
            similar = difflib.get_close_matches(option, known, n=1)
            advice = f"; did you mean `{similar[0]}`?" if similar else ""
            raise TypeError(f"Executor has no option `{option}`{advice}")
