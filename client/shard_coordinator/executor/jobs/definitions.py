"""A registered job, and the checks of its function."""

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Final

from shard_coordinator._support.user_code.callbacks import is_async
from shard_coordinator.executor.jobs.schedules import MINUTE_MS, Schedule, parse_schedule
from shard_coordinator.shard import Shard

JobFunction = Callable[..., object]

_NAME_CHARS_MAX: Final = 128


@dataclass(frozen=True, slots=True)
class Job:
    """A function and its schedule."""

    name: str
    schedule: Schedule
    timeout_s: float | None
    call: Callable[[Shard, datetime], object]
    is_async: bool

    @property
    def is_stored(self) -> bool:
        """Whether the coordinator replicates its records."""
        return self.schedule.period_ms >= MINUTE_MS


def define_job(
    function: JobFunction, *, every: object, cron: object, timezone: object, timeout_s: object
) -> Job:
    """Check the arguments of `Executor.job`."""
    name = _name_of(function)
    schedule = parse_schedule(name, every, cron, timezone)
    if not isinstance(timeout_s, int | float | None):
        raise TypeError(f"job {name!r}: `timeout_s` must be a number, got {timeout_s!r}")
    if timeout_s is not None and not 0 < timeout_s < math.inf:
        raise ValueError(f"job {name!r}: `timeout_s` must be more than 0, got {timeout_s!r}")
    return Job(name, schedule, timeout_s, _with_due(name, function), is_async(function))


def _name_of(function: JobFunction) -> str:
    if isinstance(function, partial) and not hasattr(function, "__name__"):
        return _name_of(function.func)
    name: str = getattr(function, "__name__", type(function).__name__)
    if name == "<lambda>" or not (name.isprintable() and 0 < len(name) <= _NAME_CHARS_MAX):
        raise ValueError(
            f"a job's runs are recorded under its function's name, which cannot be {name!r};"
            f" define it with `def`, and a name of up to {_NAME_CHARS_MAX} characters"
        )
    return name


def _with_due(name: str, function: JobFunction) -> Callable[[Shard, datetime], object]:
    """Return a function that passes the due time on if the user's function takes it."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"job {name!r} must not `yield`; register a generator with `@executor.shard`"
        )
    signature = inspect.signature(function)
    if next(iter(signature.parameters), None) == "due":
        raise TypeError(f"job {name!r} must take the shard first, and then `due`")
    if "due" in signature.parameters and _accepts(signature, "shard", due="due"):
        return lambda shard, due: function(shard, due=due)
    if _accepts(signature, "shard"):
        return lambda shard, _due: function(shard)
    if _accepts(signature, "shard", "due"):
        return function
    raise TypeError(f"job {name!r} must take (shard) or (shard, due), but takes {signature}")


def _accepts(signature: inspect.Signature, *args: str, **kwargs: str) -> bool:
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True
