"""A *round* reads the due messages of a running key, and delivers them one at a time.

Each message is a request of its own, so a move waits only for the running one. The next begins as
soon as one is applied, so they share their saves.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.executor.calls.deliveries import Delivery
from shard_coordinator.executor.calls.failures import text_of
from shard_coordinator.executor.calls.incoming import Incoming
from shard_coordinator.executor.calls.methods import Served
from shard_coordinator.link.call_frames import Ask, Outcome, encode_text
from shard_coordinator.link.call_texts import encode_texts
from shard_coordinator.ownership.messages import (
    INBOX_MAX,
    Failure,
    Inbox,
    Mailbox,
    Message,
    OnceStore,
    Setback,
)
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.routing.tracing.spans import LINK

_log: Final = logging.getLogger("shard_coordinator.executor")

_STEPS_MAX: Final = 8  # rounds that begin a further message in one iteration of the event loop
_BEGIN_S: Final = 60.0  # for a message's wait behind the key's other handlers
_SLOW_S: Final = 0.25
_LOG_S: Final = 60.0
_NO_HANDLER: Final = (
    "its receiver has no handler with `once=True`; deploy it, or see `former_names`"
)
_STILL_RUNS: Final = "its handler from an earlier attempt still runs, past `message_timeout_s`"


class Rounds:
    """Runs the rounds of one executor."""

    def __init__(
        self,
        store: OnceStore,
        mailbox: Mailbox,
        served: Mapping[str, Served],
        begin: Callable[[Incoming], object],
    ) -> None:
        self._store: Final = store
        self._mailbox: Final = mailbox
        self._served: Final = served
        self._begin: Final = begin
        self._steps: Final = asyncio.Semaphore(_STEPS_MAX)
        self._overrunning: Final[set[str]] = set()
        """The messages whose handlers ignore their timeout. A retry would take another thread."""
        self._log_throttle: Final = LogThrottle(_LOG_S)

    async def run(self, shard: Shard, limit_s: float, on_slow: Callable[[], object]) -> bool:
        """Return whether more may be due. No further message begins after `limit_s`.

        `on_slow` is called if a handler waits for something.
        """
        inbox = await self._store.inbox(shard)
        try:
            begun, has_more = await self._deliver_all(shard, inbox, limit_s, on_slow)
            for delivery in begun:
                await delivery.has_ended.wait()
        finally:
            inbox.close()
        failures = [*filter(None, (self._failure_of(shard, delivery) for delivery in begun))]
        if failures:
            await self._mailbox.record(failures)
        return has_more or any(map(_may_hide_others, begun)) or len(inbox.messages) == INBOX_MAX

    async def _deliver_all(
        self, shard: Shard, inbox: Inbox, limit_s: float, on_slow: Callable[[], object]
    ) -> tuple[list[Delivery], bool]:
        """Return the deliveries, and whether some messages were left for the next round."""
        begun, held = list[Delivery](), set[tuple[str, str, str]]()
        ends_at = lease_now_s() + limit_s
        for message in inbox.messages:
            if message.is_ordered and message.sender in held:
                continue
            if begun:
                await self._before_next(begun[-1], message)
                if lease_now_s() >= ends_at:
                    return begun, True
            delivery = await self._deliver(shard, inbox, message, on_slow)
            is_behind_own = delivery.outcome is Outcome.OVERLOADED and bool(begun)
            if delivery.outcome is Outcome.REJECTED or is_behind_own:
                return begun, True
            begun.append(delivery)
            if message.is_ordered and not delivery.is_applied:
                held.add(message.sender)
        return begun, bool(held)

    async def _before_next(self, last: Delivery, message: Message) -> None:
        """A retry has its own save, or a change that the store refuses would fail others again."""
        if message.is_retry or last.message.is_retry:
            await last.has_ended.wait()
        async with self._steps:  # another key's timer needs many iterations, which must be short
            await asyncio.sleep(0)

    async def _deliver(
        self, shard: Shard, inbox: Inbox, message: Message, on_slow: Callable[[], object]
    ) -> Delivery:
        """Return once the message is applied, or its attempt has ended."""
        delivery, served = Delivery(inbox, message), self._served.get(message.method)
        if served is None or not served.method.once:
            delivery.answer(0, Outcome.UNKNOWN_METHOD, encode_text(_NO_HANDLER))
            return delivery
        if message.id in self._overrunning:
            delivery.answer(0, Outcome.FAILED, encode_text(_STILL_RUNS))
            return delivery
        try:
            read = await inbox.request_of(message, served.method)
        except Exception as error:  # noqa: BLE001 - the program's types and `decode`
            text = f"its receiver cannot read it: {text_of(error)}"
            delivery.answer(0, Outcome.BAD_REQUEST, encode_text(text))
            return delivery
        if read is None:
            delivery.answer(0, Outcome.REJECTED, b"")
            return delivery
        request, link = read
        frame = Ask(0, message.method, shard.key, request, _BEGIN_S, False, None)
        frame.trace = encode_texts({LINK: link})
        frame.outline = served.requests.outline  # `request_of` has compared the fields
        call = Incoming(delivery, frame, delivery=delivery)
        self._begin(call)
        if not delivery.has_run.is_set():
            timer = asyncio.get_running_loop().call_later(_SLOW_S, on_slow)
            await delivery.has_run.wait()
            timer.cancel()
        if delivery.outcome is Outcome.FAILED and call.task is not None:
            self._overrunning.add(message.id)
            call.task.add_done_callback(lambda _task: self._overrunning.discard(message.id))
        return delivery

    def _failure_of(self, shard: Shard, delivery: Delivery) -> Failure | None:
        name = delivery.message.method
        served = self._served.get(name)
        failure = delivery.failure(math.inf if served is None else served.message_retry_s)
        if failure is None or delivery.outcome is Outcome.UNKNOWN:  # a stop or a store has said why
            return failure
        if self._log_throttle.allows(lease_now_s(), (name, failure.setback)):
            is_dead = failure.setback is Setback.DEAD
            _log.log(
                logging.ERROR if is_dead else logging.WARNING,
                "%s method=%s shard=%r id=%s error=%s",
                *("message_dead" if is_dead else "message_retried", name, shard.key),
                *(failure.id, failure.error),
            )
        return failure


def _may_hide_others(delivery: Delivery) -> bool:
    """Whether later messages of its sender were not read, because they waited for it."""
    return delivery.message.is_ordered and delivery.message.is_retry
