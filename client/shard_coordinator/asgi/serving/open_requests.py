"""Tracks the requests that no shard's stop would end, and ends them when the worker exits."""

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.asgi.admission.turn_queue import refuse
from shard_coordinator.asgi.admission.turns import Turns
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import App, Receive, Scope, Send
from shard_coordinator.asgi.base.record import is_long_poll, record_of
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.polls import ForwardedPoll, PollExchange
from shard_coordinator.asgi.serving.connections import end_idle_connections
from shard_coordinator.asgi.sockets.clean_ups import CleanUps
from shard_coordinator.asgi.sockets.exchange import SocketExchange
from shard_coordinator.asgi.sockets.message_hold import MessageHold
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.ownership.activity import Activity
from shard_coordinator.ownership.work import Work, open_work

_log: Final = logging.getLogger("shard_coordinator.asgi")

_POLL_S: Final = 0.05


class OpenRequests:
    """Requests that use no shard of this worker: those that it forwards, or those of sessions."""

    def __init__(
        self,
        outer_app: App,
        counts: RequestCounts,
        turns: Turns | None = None,
        slots: Slots | None = None,
    ) -> None:
        """`outer_app` only supplies the CORS headers of error responses."""
        self._turns: Final = turns
        self._slots: Final = slots
        self._counts: Final = counts
        self.activity: Final = Activity(lease_now_s)
        self._outer_app: Final = outer_app
        self._clean_ups: Final = CleanUps(counts)
        self._hold: Final = MessageHold(self.activity)

    def __len__(self) -> int:
        return len(self.activity.requests())

    async def serve(self, app: App, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application until it returns or an exit ends it."""
        if record_of(scope).is_refused:
            await refuse(app, scope, send)
        elif scope["type"] == "websocket":
            socket = SocketExchange(scope, receive, send, self._clean_ups, turns=self._turns)
            await self.run(socket, functools.partial(app, scope, socket.receive))
        elif is_long_poll(scope):
            poll = PollExchange(scope, receive, send, self.activity)
            await self.run(poll, functools.partial(app, scope, poll.receive))
        else:
            if self._slots is not None and record_of(scope).slot_request is not None:
                app = functools.partial(self._slots.run_for_session, app)
            await self.run(Exchange(scope, send), functools.partial(app, scope, receive))

    async def run(self, exchange: Exchange, handler: Callable[[Send], Awaitable[None]]) -> None:
        """Await `handler` until it returns or an exit ends it."""
        try:
            with Work(self.activity, exchange, open_work()):
                await handler(exchange.send)
        except (Exception, asyncio.CancelledError) as error:
            if not exchange.absorbs(error):
                raise
        if exchange.is_ending and not exchange.is_complete:
            await exchange.finish(self._outer_app, self._counts)

    def end_connections(self, *, is_forwarding: bool = False) -> None:
        """End the requests that are not work. Call this periodically during an exit.

        WebSockets first finish their messages. Sessions share no state that must move with them, so
        they wait only briefly for each other.
        """
        end_idle_connections(self._exchanges(), self._hold)
        if is_forwarding:  # the owner runs a request's background tasks without this worker
            for exchange in self._exchanges():
                if exchange.is_work and exchange.is_complete:
                    exchange.disconnect(lease_now_s())

    def abandon_forwarded_polls(self) -> None:
        """Stop forwarding the long polls that their owners have not ended."""
        polls = [
            exchange
            for exchange in self._exchanges()
            if isinstance(exchange, ForwardedPoll) and not (exchange.is_work or exchange.is_ending)
        ]
        for poll in polls:
            poll.interrupt()
        if polls:
            _log.warning(
                "forwarded_polls_abandoned count=%d hint=%s",
                len(polls),
                "their handlers may still take items that reach no client;"
                " raise `leave_timeout_s` so that an exit outlasts a poll",
            )

    async def finish(self, ends_at: float) -> None:
        """Wait for the requests until `ends_at`, and then interrupt them."""
        while len(self) and (now := lease_now_s()) < ends_at + CLEANUP_S:
            self.end_connections()
            if now >= ends_at:
                for exchange in self._exchanges():
                    exchange.interrupt()
            await self.activity.wait_until_unused(_POLL_S)

    async def wait_for_current(self, ends_at: float) -> None:
        """Wait until `ends_at` for the requests that are open now, but not for later ones."""
        current = set(self._exchanges())
        while lease_now_s() < ends_at and not current.isdisjoint(self._exchanges()):
            await self.activity.wait_until_unused(_POLL_S)

    def _exchanges(self) -> list[Exchange]:
        return [use for use in self.activity.requests() if isinstance(use, Exchange)]
