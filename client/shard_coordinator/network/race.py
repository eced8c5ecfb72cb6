"""Tries several names or addresses, so that one that hangs does not hold up the others."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from shard_coordinator._support.outcomes import outcome_of
from shard_coordinator._support.tasks import cancel_tasks

HEAD_START_S: Final = 0.25  # aiohttp gives the same to each address of a name


async def first_result[C, T](
    candidates: Iterable[C],
    attempt: Callable[[C], Coroutine[Any, Any, T | None]],
    discard: Callable[[T], object] = lambda _result: None,
) -> T | None:
    """Return the first result other than None, and cancel the other attempts.

    The first candidate has a head start, so it is usually the only one tried. If it fails or is
    slow, all others begin together. `discard` gets each result that is not returned.

    Without a result, this raises the error of the first candidate that has one, or returns None.
    """
    tasks: list[asyncio.Task[T | Exception | None]] = []
    returned = None
    try:
        try:
            for candidate in candidates:
                tasks.append(asyncio.create_task(outcome_of(attempt, candidate)))
                if len(tasks) == 1:
                    await asyncio.wait(tasks, timeout=HEAD_START_S)
                    if _results(tasks):
                        break
            pending = set(tasks)
            while pending and not _results(tasks):
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_tasks(task for task in tasks if not task.done())
        if results := _results(tasks):
            returned = results[0]
            return returned
        for task in tasks:
            if isinstance(outcome := task.result(), Exception):
                raise outcome
        return None
    finally:
        for result in _results(tasks):
            if result is not returned:
                discard(result)


def _results[T](tasks: Iterable[asyncio.Task[T | Exception | None]]) -> list[T]:
    outcomes = [task.result() for task in tasks if task.done() and not task.cancelled()]
    return [one for one in outcomes if one is not None and not isinstance(one, Exception)]
