"""One WebSocket during a stop: its further messages are held, and then it is closed.

A handler is *in a message* from the `receive` that returns one until it calls `receive` again.
`MessageHold` decides how long a stop waits for that, and `SocketTraffic` which sockets are exempt.
A handler that is receiving gets its disconnect before any send to its socket fails.

Queued messages arrive without a suspension, so each one waits for a turn on the event loop. That
lets a stop begin in the middle of a `Backlog`, whose messages are therefore not held.

Closing each socket after its own message would be simpler. But members would miss the last
broadcasts, and be disconnected for as long as the slowest message takes.
"""

import asyncio
import contextvars
import enum
import logging
import math
from collections.abc import Callable
from typing import Final, NamedTuple

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.admission.turns import Charge, Turns
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import SERVICE_RESTART, App, Message, Receive, Scope, Send
from shard_coordinator.asgi.exchange import Exchange
from shard_coordinator.asgi.sockets.calls import CallTimeoutError, SocketCalls
from shard_coordinator.asgi.sockets.clean_ups import CleanUps
from shard_coordinator.asgi.sockets.inbox import SocketInbox
from shard_coordinator.asgi.sockets.message_hold import Served, Socket
from shard_coordinator.asgi.sockets.tasks import Role, SocketTasks
from shard_coordinator.asgi.sockets.traffic import SocketTraffic
from shard_coordinator.executor.deadlines import CLEANUP_S, MESSAGE_S, QUICK_MESSAGE_S
from shard_coordinator.ownership.load import Busy
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.asgi")

# During a stop. A send blocks if its client does not read, and under Granian once the server exits.
_SEND_S: Final = CLEANUP_S / 2
_IN_TRANSIT_S: Final = 0.05  # how long a closed upload waits for one more message
_WRITER_WAIT_S: Final = 0.05  # for a clean-up to cancel its writer, whose error could cancel it
_DROP_S: Final = MESSAGE_S  # after a withdrawn move, only an error ends a loop of sends
_DROPS_PER_YIELD: Final = 100  # such a loop may await nothing else

_handled_socket: Final = contextvars.ContextVar["SocketExchange"]("handled_socket")


class Phase(enum.Enum):
    """How far a stop has come. The first three alternate, and a closed socket stays closed."""

    SERVING = enum.auto()
    FINISHING = enum.auto()  # further messages are held, and the current one is work
    HELD = enum.auto()  # the handler is in no message for which the stop would wait
    CLOSED = enum.auto()  # the client is being told to reconnect
    QUEUED = enum.auto()  # the handler waits for its turn to get the disconnect
    CLEANING_UP = enum.auto()  # the handler knows of the close


_HOLDING: Final = (Phase.FINISHING, Phase.HELD)
_ENDING: Final = (Phase.CLOSED, Phase.QUEUED, Phase.CLEANING_UP)


class _BacklogLimits(NamedTuple):
    """How long a stop lets a socket work through its queued messages."""

    whole_until: float = -math.inf
    """A backlog is served if all of it should end by then."""
    part_until: float = -math.inf
    """A longer one is served until then, and the rest is dropped."""
    admits_slow: bool = False
    """Whether that also holds if its messages are not quick."""

    def admit(self, now: float, unread: int, traffic: SocketTraffic) -> bool:
        """Whether the backlog's next message may begin."""
        if not (self.admits_slow or traffic.is_quick):
            return False
        message_s = traffic.mean_message_s
        can_finish = now + max(1, unread) * message_s < self.whole_until
        return can_finish or now + message_s < self.part_until


class SocketExchange(Exchange, Socket):
    """A WebSocket whose handler runs in this worker."""

    phase = Phase.SERVING
    _progressed_at = -math.inf  # when the handler last asked for a message, or got one
    _has_backlog_at_close = False  # its client has left before all its messages were delivered

    # While messages are held: `FINISHING` and `HELD`
    _released: asyncio.Future[None]  # done when held messages may begin again
    _on_finished: Callable[[], object]  # tells the stop that `FINISHING` is over
    _served = Served.UPLOADS  # the messages that are not held
    _backlog_limits = _BacklogLimits()
    _is_from_backlog = False  # the handler's message began during the hold, as part of a backlog

    # After a stop has closed the socket: `CLOSED`, `QUEUED` and `CLEANING_UP`
    _left_queue: asyncio.Event  # set when `QUEUED` is over
    _has_disconnect = False  # `receive` has returned the stop's disconnect
    _ends_by_error = False  # the handler was not receiving, and its own send has failed
    _sends_after_close = 0  # to this socket
    _clean_up_sends = 0  # to other sockets

    def __init__(
        self,
        scope: Scope,
        receive: Receive,
        send: Send,
        clean_ups: CleanUps,
        busy: Busy | None = None,
        *,
        turns: Turns | None = None,
        shard: Shard | None = None,
        charge: Charge | None = None,
    ) -> None:
        super().__init__(scope, send, busy)
        self._turns: Final = turns
        self._shard: Final = shard
        self._charge: Final = charge
        self._inbox: Final = SocketInbox(receive, self._task)
        self._backlog: Final = self._inbox.backlog
        self._clean_ups: Final = clean_ups
        self._reads: Final = SocketCalls()
        self._writes: Final = SocketCalls()
        self._traffic: Final = SocketTraffic()
        self.tasks: Final = SocketTasks()
        _handled_socket.set(self)

    @property
    def message_at(self) -> float | None:
        """When the handler got the message that it is in."""
        return self._traffic.message_at if self.is_open_websocket else None

    @property
    def has_backlog(self) -> bool:
        """Whether a stop waits for its queued messages, or for the one of them that it is in."""
        if not self._is_receiving:
            return False
        if self._traffic.message_at is not None:
            return self._is_from_backlog
        return self._backlog.is_open(lease_now_s()) and self._has_time_for_backlog

    @property
    def outlasts_a_message(self) -> bool:
        """Whether a stop should wait for its backlog for longer than one message may take."""
        message_s = self._traffic.mean_message_s
        return self.has_backlog and self._backlog.is_far_from_end(lease_now_s(), message_s)

    @property
    def is_busy(self) -> bool:
        """Whether it has a long backlog or a long message, which balancing must not cut."""
        now = lease_now_s()
        if (message_at := self.message_at) is not None and now >= message_at + MESSAGE_S:
            return self.phase not in _ENDING
        return self._backlog.is_long(now) and self._is_receiving

    @property
    def may_make_busy(self) -> bool:  # type: ignore[override]
        """False in a short backlog. A client with messages in flight has one at every attempt."""
        return self.is_busy or not self.has_backlog

    @property
    def _is_receiving(self) -> bool:
        """Whether the socket is open, and its handler should ask for further messages."""
        if self.phase in _ENDING or not self.is_open_websocket:
            return False
        return bool(self._reads) or lease_now_s() < self._progressed_at + MESSAGE_S

    @property
    def _has_time_for_backlog(self) -> bool:
        return self._backlog_limits.admit(lease_now_s(), self._backlog.unread, self._traffic)

    @property
    def changes_in_s(self) -> float:
        """When a stop that waits for it should look again."""
        wait_s = self._backlog.wait_left_s(lease_now_s()) or math.inf
        return min(wait_s, super().changes_in_s)

    @property
    def is_work(self) -> bool:
        """Whether a move waits for it."""
        return self.phase is Phase.FINISHING or super().is_work

    @property
    def loses_work_if_interrupted(self) -> bool:
        """Whether it is work, or in a message that is out of time."""
        return self.message_at is not None or self.is_work

    @property
    def is_queued(self) -> bool:
        """Whether the handler waits for its turn to get the disconnect."""
        return self.phase is Phase.QUEUED

    @property
    def has_missed_close(self) -> bool:
        """Whether a stop has closed it, and the handler is not about to call `receive`."""
        if self.phase is not Phase.CLOSED or self._reads:
            return False
        return self.message_at is None or lease_now_s() >= self.message_at + QUICK_MESSAGE_S

    async def receive(self) -> Message:
        """Return the client's next message, or a disconnect once a stop has closed the socket."""
        self.tasks.record_receive()
        if self._charge is not None and self._traffic.message_at is not None:
            self._charge.end()
        self._progressed_at = now = lease_now_s()
        if not self._is_cancelled:  # or else the message was cut
            self._traffic.end_message(now)
        if self.phase is Phase.FINISHING and not self._is_next_from_backlog:
            self.phase = Phase.HELD
            self._on_finished()
        if (message := await self._read()) is not None:
            return message
        if self.phase is not Phase.CLEANING_UP:
            self.phase = Phase.QUEUED
            self._left_queue = left_queue = asyncio.Event()
            try:
                await asyncio.sleep(0)  # for the sends that its last message has started in tasks
                await self._clean_ups.wait_for_turn(is_indirect=self.tasks.has_task_per_receive)
            finally:
                self.phase = Phase.CLEANING_UP
                left_queue.set()
            self._closed_at = lease_now_s()  # its time for the clean-up begins now
        self._has_disconnect = True
        return {"type": "websocket.disconnect", "code": SERVICE_RESTART, "reason": ""}

    async def _read(self) -> Message | None:
        while True:
            try:
                return await self._reads.run(self._next_message())
            except CallTimeoutError:
                # A close also ends the wait for a turn, and an upload then gets its last messages.
                if not (self._inbox.messages and self._is_finishing_upload):
                    return None

    async def _next_message(self) -> Message | None:
        unread, has_turn = self._inbox.messages, False
        while self.phase not in _ENDING or self._is_finishing_upload:
            if not unread:
                await self._inbox.read()
            elif unread[0]["type"] != "websocket.receive":
                is_restart = (
                    unread[0].get("code") == SERVICE_RESTART and self._clean_ups.is_exiting()
                )
                return None if is_restart or self.phase in _ENDING else self._inbox.take()
            elif self._must_search_backlog:
                await self._search_backlog()
                has_turn = False
            elif self._holds_next_message:
                await self._wait_while_held()
                has_turn = False
            elif has_turn or (turns := self._turns) is None or self._may_begin(turns):
                self._begin_message()
                return self._inbox.take()
            else:
                has_turn = await self._wait_for_turn(turns)  # a stop may begin meanwhile
        return None

    def _may_begin(self, turns: Turns) -> bool:
        return self.phase in _ENDING or turns.try_message(self._shard)

    def _begin_message(self) -> None:
        self._note_backlog()
        self._is_from_backlog = self._is_next_from_backlog
        self._progressed_at = now = lease_now_s()
        self._traffic.begin_message(now)
        self._backlog.take_message()
        if self._charge is not None:
            self._charge.begin_message()

    async def _wait_for_turn(self, turns: Turns) -> bool:
        self._note_backlog()
        return await turns.wait(self._shard)

    def _note_backlog(self) -> None:
        """Keep an exiting server going, because it would drop the messages that it has queued."""
        if self._backlog.unread and self._turns is not None:
            self._turns.backlog_seen_at = lease_now_s()

    @property
    def _is_next_from_backlog(self) -> bool:
        """Whether a hold lets the next message begin, because it is part of a backlog."""
        return self.phase in _HOLDING and self._backlog.unread > 0 and self._has_time_for_backlog

    @property
    def _must_search_backlog(self) -> bool:
        return self._backlog.needs_search and self._is_next_from_backlog

    async def _search_backlog(self) -> None:
        """Read ahead to find the backlog's last message, while no response prompts a new one."""
        backlog, inbox = self._backlog, self._inbox
        backlog.begin_search(lease_now_s(), self._traffic.mean_message_s)
        while self._must_search_backlog:
            self._note_backlog()
            if not (inbox.has_room and (wait_s := backlog.search_wait_s(lease_now_s()))):
                inbox.end_search()
                return
            await inbox.read_ahead(self._released, wait_s)

    async def _wait_while_held(self) -> None:
        """Wait for the release, or for a further message that could show an upload."""
        if self._traffic.may_be_upload and self._inbox.has_room:
            await self._inbox.read_ahead(self._released)
        else:
            await asyncio.wait({self._released})

    @property
    def _holds_next_message(self) -> bool:
        if self.phase not in _HOLDING or self._is_next_from_backlog:
            return False
        if self._served is Served.UPLOADS:
            return not self._is_upload
        return self._served is Served.QUICK and not self._traffic.is_quick

    @property
    def _is_upload(self) -> bool:
        return self._traffic.is_upload(lease_now_s(), len(self._inbox.messages))

    @property
    def _is_finishing_upload(self) -> bool:
        has_time = lease_now_s() + QUICK_MESSAGE_S < self._closed_at + CLEANUP_S
        return self.phase is Phase.CLOSED and self._is_upload and has_time

    async def send(self, message: Message) -> None:
        """Pass a message of the application to the server."""
        if (sender := _handled_socket.get(None)) is None:
            role = Role.BROADCASTER
        else:
            is_stopping = self.phase is not Phase.SERVING or self._clean_ups.is_exiting()
            role = sender.tasks.record_send(is_to_own_socket=sender is self)
            if is_stopping and sender.drops_in_clean_up(message, to=self):
                return
        if self.phase not in _ENDING:
            self._traffic.record_send(lease_now_s())
        elif await self._drops_after_close(sender, role):
            return
        elif role is Role.BROADCASTER:
            await self._wait_for_stop_code()
        elif sender is self:
            self._ends_by_error = self._gets_no_disconnect
            self.phase = Phase.CLEANING_UP  # by the error below
        try:
            await self._writes.run_eagerly(super().send(message))
        except CallTimeoutError:
            self._begin_close(lease_now_s())
            if not await self._drops_after_close(sender, role):
                raise
        except (OSError, RuntimeError) as error:
            is_own_client_gone = isinstance(error, OSError) and sender is self
            if is_own_client_gone and await self._drops_send_to_gone_client(role):
                return
            # The client has left, but its disconnect waits behind a held message. So the socket is
            # still listed in its room, and the error would cut every broadcast.
            if not (self.phase in _HOLDING and self._inbox.messages and sender is not self):
                raise

    async def _drops_send_to_gone_client(self, role: Role) -> bool:
        """Return whether the handler's failed send is dropped. Otherwise it must raise.

        A client can send its last messages and leave, and its close can arrive while they still
        wait for a turn. If the response to the first raised, the handler would never get the rest.
        So the sends of the task that receives are dropped until it has them all.

        A separate writer task must get its error, or it would take its item for delivered. That
        error could cancel the handler, so it is delayed until those messages have been handled.
        """
        if self.is_ending or self._is_abandoned:
            return False
        if self._is_in_recent_message and not (self._reads or self._has_backlog_at_close):
            await self._inbox.read_after_close()
        self._has_backlog_at_close |= self._inbox.has_message
        if role is Role.READER:
            await asyncio.sleep(0)  # a loop of sends may await nothing else
            return self._is_handling_last_messages
        while self.phase is Phase.SERVING and self._is_handling_last_messages:
            await asyncio.wait({self._task}, timeout=_WRITER_WAIT_S)
        return False

    @property
    def _is_handling_last_messages(self) -> bool:
        if not self._has_backlog_at_close or self._task.done():
            return False
        return self._is_in_recent_message or (bool(self._reads) and self._inbox.has_message)

    @property
    def _is_in_recent_message(self) -> bool:
        """False for a handler that only sends, which needs an error to end."""
        began_at = self._traffic.message_at
        return began_at is not None and lease_now_s() < began_at + MESSAGE_S

    async def _drops_after_close(self, sender: SocketExchange | None, role: Role) -> bool:
        """Return whether a send to this closed socket is dropped. Otherwise it must fail."""
        self._sends_after_close += 1
        if self._sends_after_close % _DROPS_PER_YIELD == 0:
            await asyncio.sleep(0)
        if self._is_abandoned or lease_now_s() >= self._closed_at + _DROP_S:
            return False
        if self._task.done() or (sender is not self and self._gets_no_disconnect):
            # Only an error tells an outbox to keep its item. But it would cut a message for which
            # the stop waits, and which may have listed the members before this one was closed.
            return sender is not None and sender.phase is Phase.FINISHING
        return sender is not self or await self._drops_own_send(role)

    async def _wait_for_stop_code(self) -> None:
        """Delay a broadcast's error, so that the generator can cancel the task that sends.

        The error would otherwise cancel a generator that has the task in its task group, and skip
        its save. The delay is short, because the stop code may instead wait for that task.
        """
        if self._shard is None or self._shard.may_act():
            return
        activity, handlers_end_at = self._shard.activity, self._closed_at + 2 * CLEANUP_S
        await activity.wait_until_unused(handlers_end_at - lease_now_s())
        if not activity.requests() and (left_s := _SEND_S - activity.idle_s) > 0:
            await asyncio.sleep(left_s)

    async def _drops_own_send(self, role: Role) -> bool:
        """Decide for one of the handler's own tasks. `Role` has the reasons."""
        was_due = self._is_disconnect_due
        if self._is_cancelled or not (was_due or self._has_disconnect):
            return False  # a handler that only sends needs the error to end
        if role is Role.BROADCASTER:
            return True
        if role is Role.READER:
            if self.is_queued:  # or a consumer would forward every goodbye until its turn
                await self._left_queue.wait()
            return was_due or self.tasks.has_task_per_receive
        while self._is_disconnect_due and not self._task.done():
            await asyncio.wait({self._task}, timeout=_WRITER_WAIT_S)
        await asyncio.wait({self._task}, timeout=_WRITER_WAIT_S)
        return role is Role.NEW and was_due

    @property
    def _gets_no_disconnect(self) -> bool:
        return self.has_missed_close or self._ends_by_error

    @property
    def _is_disconnect_due(self) -> bool:
        return self.phase in (Phase.CLOSED, Phase.QUEUED) and not self.has_missed_close

    def drops_in_clean_up(self, message: Message, *, to: SocketExchange) -> bool:
        """Whether this handler sends the message in its clean-up. Cancels one that sends many."""
        if self._task.done() or not (self.phase is Phase.CLEANING_UP or self._is_cancelled):
            return False
        if to is self:  # its writer task must not take a message for delivered
            return bool(message["type"] == "websocket.close")
        self._clean_up_sends += 1
        if not self._clean_ups.admit_send(self._clean_up_sends):
            self._report_cancelled_clean_up("too many sends to other members")
            raise asyncio.CancelledError
        return True

    def absorbs(self, error: BaseException) -> bool:
        """Whether the stop caused the handler's exception. Call this only once."""
        if super().absorbs(error):
            return True
        is_from_drops = self._clean_up_sends > 0 and not self._task.cancelling()
        return is_from_drops and isinstance(error, asyncio.CancelledError)

    def hold(self, on_finished: Callable[[], object] | None, served: Served) -> None:
        """Hold further messages. With a callback, the current one is work until it ends."""
        if self.phase in _ENDING:
            return
        if self.phase is Phase.SERVING:
            self._released = asyncio.get_running_loop().create_future()
        elif served is Served.ALL and self._served is not served:  # wake a held message
            self._released.set_result(None)
            self._released = asyncio.get_running_loop().create_future()
        if self.phase is Phase.SERVING or served is not self._served:
            self._writes.limit(None if served is Served.ALL else _SEND_S)
        self.phase, self._served = Phase.HELD, served
        if on_finished is not None:
            self.phase, self._on_finished = Phase.FINISHING, on_finished

    def limit_backlog(self, until: float, *, cut_at: float, admits_slow: bool) -> None:
        """Let a hold begin a backlog that should end by then, and any other until `cut_at`."""
        self._backlog_limits = _BacklogLimits(until, min(cut_at, until), admits_slow)

    def close_if_held(self, now: float) -> None:
        """Close the socket if its handler waits for a message, and would not get one."""
        if self._reads and self._holds_next_message and not self.has_backlog:
            self._begin_close(now)

    def release(self) -> None:
        """Undo `hold`."""
        if self.phase in _HOLDING:
            self.phase = Phase.SERVING
            self._backlog.forget_end()
            self._writes.limit(None)
            self._released.set_result(None)

    def disconnect(self, now: float) -> None:
        """Close the socket, and cancel a handler that has had time to clean up."""
        if self.is_queued:
            self._closed_at = now
        super().disconnect(now)

    def interrupt(self) -> None:
        """Cancel the handler, once."""
        if not self._is_cancelled and self.phase in (Phase.QUEUED, Phase.CLEANING_UP):
            self._report_cancelled_clean_up("out of time")
        super().interrupt()

    def _report_cancelled_clean_up(self, reason: str) -> None:
        if not self.is_counted:
            self.is_counted = True
            self._clean_ups.report_cancellation(self._scope["path"], reason)

    def _begin_close(self, closed_at: float) -> None:
        super()._begin_close(closed_at)
        if self._closing is not None and self.phase not in _ENDING:
            self.phase = Phase.CLOSED
            self._reads.limit(_IN_TRANSIT_S if self._is_finishing_upload else 0)
            self._writes.limit(_SEND_S)

    async def finish(self, app: App, counts: RequestCounts) -> None:
        """Close the socket, and report a handler that did not finish its messages."""
        if self.message_at is not None:
            if self._is_cancelled:
                counts.errors["interrupted"] += 1
            if counts.socket_log_throttle.allows(lease_now_s()):
                _log.warning(
                    "request_interrupted_by_shard_stop path=%r hint=%s",
                    self._scope["path"],
                    "a WebSocket's handler was too slow for its message, or it only sends and"
                    " should keep a task receiving; others are not logged for a minute",
                )
        elif self._backlog.unread and counts.socket_log_throttle.allows(lease_now_s()):
            _log.warning(
                "websocket_backlog_dropped path=%r hint=%s",
                self._scope["path"],
                "a drain or an exit had no time for all queued messages, so the client must resend"
                " those without a response; others are not logged for a minute",
            )
        await super().finish(app, counts)
