"""Keeps the stop of a sender's shard from cancelling a handler in the sender's process.

The handler is its own shard's work, and would be cancelled halfway. So it runs in a task that
outlives that stop, as it would in another process. Any other cancellation still ends the handler,
because the caller's own timeout relies on that: the handler may use the caller's connection or
lock, and the caller may send the request again.
"""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from shard_coordinator._support.contexts import RunContext, current_run
from shard_coordinator._support.user_code.exits import pass_exit_on
from shard_coordinator.ownership.activity import ShardTaskScope
from shard_coordinator.ownership.chains import awaiting_tasks, begin_user_code
from shard_coordinator.ownership.requests import OwnedShard, Request
from shard_coordinator.ownership.work import open_work

_log: Final = logging.getLogger("shard_coordinator.router")

_orphans: Final[set[asyncio.Task[object]]] = set()  # an event loop refers to its tasks weakly


async def call_handler[S: OwnedShard, T](shard: S, handle: Callable[[S], Awaitable[T]]) -> T:
    """Await a handler as a request. Only for another shard's task or generator is it in a task."""
    if current_run.get() is None or (sender := _run_of_another_shard([shard])) is None:
        with Request(shard) as request:
            return request.returning(await handle(shard))

    async def handle_if_admitted() -> T:
        with Request(shard) as request:
            request.require_admitted()
            return request.returning(await handle(shard))

    return await _apart_from(sender, handle_if_admitted)


async def call_batch_handlers[T](
    shards: Iterable[OwnedShard | None], receive: Callable[[], Awaitable[T]]
) -> T:
    """Await the handlers of a batch. None stands for a shard that has not started yet."""
    sender = _run_of_another_shard(shards)
    return await (_apart_from(sender, receive) if sender or open_work() else receive())


def _run_of_another_shard(shards: Iterable[OwnedShard | None]) -> RunContext | None:
    """Return the run that sends to these shards, unless they are its own, or it is stopping."""
    run = current_run.get()
    if run is None or run.is_in_clean_up:
        return None
    is_own = all(shard is not None and shard.activity is run.activity for shard in shards)
    return None if is_own else run


async def _apart_from[T](sender: RunContext | None, handle: Callable[[], Awaitable[T]]) -> T:
    """Pass a cancellation on, unless a stop has ended the sender's run or interrupted its work."""
    run: object = sender
    if isinstance(run, ShardTaskScope):
        run.note_other_shard()
    uses = [use for work in open_work() if (use := work.use) is not None and not use.is_counted]
    with awaiting_tasks():
        context = contextvars.copy_context()
    context.run(current_run.set, None)
    task = asyncio.create_task(_outcome_of(handle), context=context)
    while not task.done():
        try:
            await asyncio.wait({task})
        except asyncio.CancelledError:
            if (sender is not None and sender.is_in_clean_up) or any(u.is_counted for u in uses):
                _orphans.add(task)
                task.add_done_callback(_forget_orphan)
                raise
            if not task.cancel():
                raise
    outcome = task.result()
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome[0]


async def _outcome_of[T](handle: Callable[[], Awaitable[T]]) -> tuple[T] | BaseException:
    """Return the error too, because a `SystemExit` that left its task would end the event loop."""
    begin_user_code()
    try:
        return (await handle(),)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - user code
        return error


def _forget_orphan(task: asyncio.Task[object]) -> None:
    _orphans.discard(task)
    if not task.cancelled() and isinstance(error := task.result(), BaseException):
        _log.warning("request_failed_after_its_sender_stopped error=%r", error, exc_info=error)
        pass_exit_on(error)
