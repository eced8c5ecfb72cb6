"""A declared poll in the worker that runs its handler.

It is ended in three steps:

1. A stop asks for the end with `disconnect`, or the forwarder does so through its channel.
2. At a quiet moment, `end_if_waiting` cancels the handler, with `Exchange.interrupt`.
3. Once the handler has returned, `finish` sends the 503.

Django and Quart run a handler in a task of its own, which survives the request's cancellation. They
cancel it when they read a disconnect. So in step 2, an application that waits in `receive` gets one
first, and is cancelled only if it then does not return.
"""

import asyncio
import math
from typing import Final

from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import App, Message, Receive, Scope, Send
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.polls.blocks import PollBlocks
from shard_coordinator.asgi.polls.quiet import Stage, end_when_quiet, let_handlers_run
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.ownership.activity import Activity, Use

_QUIET_WAIT_S: Final = 2.0  # a shard that goes on serving may never be quiet
_DISCONNECT_S: Final = 0.25  # for the application to act on a disconnect


class PollExchange(Exchange):
    """Passes the messages of one poll, and tells from them whether it can be ended."""

    _is_sending = False
    _has_whole_body = False
    _body_began_at = math.inf
    _canceller: asyncio.Task[None] | None = None  # set once the application has a disconnect

    def __init__(
        self,
        scope: Scope,
        receive: Receive,
        send: Send,
        activity: Activity,
    ) -> None:
        super().__init__(scope, send)
        self._receive: Final = receive
        self._activity: Final = activity
        self._receivers: Final[set[asyncio.Timeout]] = set()
        self.blocks = PollBlocks(activity, self._is_running)
        self.inner_work = set()
        record = record_of(scope)
        self._channel: Final = record.poll_channel
        record.poll_channel = None
        if self._channel is not None:
            self._channel.on_unwanted = self._end_for_forwarder

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it, which it does once the response is known to end.

        It also waits for a response that awaits its save, which may hold an item that was taken.
        """
        return self._has_whole_body or record_of(self._scope).awaits_save or super().is_work

    @property
    def is_ending(self) -> bool:
        """Whether it was ended, so that `finish` must be called."""
        return self._canceller is not None or super().is_ending

    @property
    def stage(self) -> Stage:
        """Whether it can be ended."""
        if not self._is_running() or self.is_work:
            return Stage.SETTLED
        return Stage.HANDING_OUT if self.inner_work or self._is_delivering else Stage.WAITING

    def admits_late(self, block: Use, *, is_looping: bool) -> bool:  # noqa: ARG002
        """A poll has its own limits."""
        return self.blocks.admit_late(block)

    def _is_running(self) -> bool:
        return self._activity.is_open(self) and not self.is_ending

    @property
    def _is_delivering(self) -> bool:
        """Whether a body is on its way to the client. It may be endless, so its time is limited."""
        if self._has_lost_forwarder or self.is_reconnecting_stream(self._scope):
            return False
        return self._is_sending or 0 <= self._activity.clock() - self._body_began_at < CLEANUP_S

    @property
    def _has_lost_forwarder(self) -> bool:
        return self._channel is not None and self._channel.last is not None

    async def receive(self) -> Message:
        """Return the client's next message, or a disconnect once the poll is ended."""
        while self._canceller is None:
            wait = asyncio.timeout(None)
            self._receivers.add(wait)
            try:
                async with wait:
                    return await self._receive()
            except TimeoutError:
                if not wait.expired():
                    raise
            finally:
                self._receivers.remove(wait)
                # The handler may have taken an item since this call was woken. It then goes on.
                if wait.when() is not None and self.stage is Stage.WAITING:
                    self._canceller = asyncio.create_task(self._cancel_after_disconnect())
        return {"type": "http.disconnect"}

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        if self._canceller is not None:  # a response to a disconnect is not meant for a client
            raise ConnectionResetError("the long poll was ended")
        if message["type"] == "http.response.body":
            self._has_whole_body = not message.get("more_body")
            self._body_began_at = min(self._body_began_at, self._activity.clock())
        self._is_sending = True
        try:
            await super().send(message)
        finally:
            self._is_sending = False

    def disconnect(self, now: float) -> None:
        """End the poll for a stop, once the last requests have had their effect."""
        end_when_quiet(self, self._activity, deadline=now)

    def _end_for_forwarder(self) -> None:
        deadline = self._activity.clock()
        if self._has_lost_forwarder:  # no response can be delivered, so waiting would lose more
            self.end_if_waiting()
        else:
            deadline += _QUIET_WAIT_S
        end_when_quiet(self, self._activity, deadline=deadline)

    def end_if_waiting(self) -> None:
        """Cancel a waiting handler, or wake its calls of `receive` for their disconnect."""
        if self.stage is not Stage.WAITING:
            return
        if not self._receivers:
            self.interrupt()
        for wait in self._receivers:
            if wait.when() is None:
                wait.reschedule(-math.inf)

    async def _cancel_after_disconnect(self) -> None:
        await let_handlers_run(_DISCONNECT_S)
        if self._activity.is_open(self):
            self.interrupt()

    def absorbs(self, error: BaseException) -> bool:
        """Whether ending the poll caused the handler's exception. Call this only once."""
        follows_disconnect = self._canceller is not None and isinstance(error, Exception)
        return super().absorbs(error) or follows_disconnect

    async def finish(self, app: App, counts: RequestCounts) -> None:
        """Send 503, unless the handler has responded after all, or nobody would get it."""
        if self._canceller is not None:
            self._canceller.cancel()
        # After a whole response, only an interrupted background task is left to report.
        is_unfinished = self.is_counted if self.is_complete else not self._has_lost_forwarder
        if is_unfinished:
            await super().finish(app, counts)
