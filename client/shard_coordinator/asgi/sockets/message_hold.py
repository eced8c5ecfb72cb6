"""Holds the further messages of WebSockets, so that a stop can wait for the current ones.

A message cannot count as work all the time, because a busy room would never be without work. It
counts only during a hold, which begins once the stop is otherwise ready. A handler that receives
once and then only sends looks the same as a slow one, so the time is limited, and counts from the
message's arrival.

A held message is lost unless its client resends it, so a client should not send for long into a
socket that nobody reads. A hold therefore has two stages:

1. Quick sockets are *served* while the stop waits anyway: for the messages from before the hold,
   and then for the requests that began meanwhile. Any served message may turn out slow, so this
   stage lasts only while a slow one would have its time. The other sockets stay open, for
   broadcasts and for their held messages, which a withdrawn move delivers.
2. Only uploads are served. Usually the stop follows in a moment, and closes all sockets together.
   If it must wait longer, the idle sockets close early, so that their clients keep their messages.

The first stage never resumes, or one slow message after another could delay the stop for ever.

A socket's backlog counts as one message from before the hold. Only a required move limits the time
of either. A long one makes its socket *busy*, and the coordinator withdraws a move for balance.
A drain gives a backlog the time of any work, but only in the first stage. While its end is further
off than a message may take, the hold *serves all*, even slow and new sockets.
"""

import abc
import enum
import math
from collections.abc import Callable
from typing import Final, override

from shard_coordinator.executor.deadlines import CLEANUP_S, MESSAGE_S, NEVER, QUICK_MESSAGE_S
from shard_coordinator.executor.shards.holds import HeldUse, Hold
from shard_coordinator.ownership.activity import Activity

_BACKLOG_S: Final = CLEANUP_S  # for an upload to catch up, because a close drops unread messages
_FLUSH_S: Final = 0.005  # for a writer task to send the last response
_CHECK_S: Final = 0.1  # a message runs out of time without an event
_BRIEF_S: Final = 0.25  # a wait for which requests can pause, and held sockets can stay open


class Served(enum.Enum):
    """The sockets whose further messages a hold lets begin, apart from a backlog."""

    UPLOADS = enum.auto()
    QUICK = enum.auto()
    ALL = enum.auto()


class Socket(HeldUse):
    """What a hold needs of a WebSocket."""

    @override
    def new_hold(self, activity: Activity) -> Hold:
        return MessageHold(activity)

    @property
    @abc.abstractmethod
    def message_at(self) -> float | None:
        """When the handler got the message that it is in."""

    @property
    @abc.abstractmethod
    def has_backlog(self) -> bool:
        """Whether a stop waits for its queued messages, or for the one of them that it is in."""

    @property
    @abc.abstractmethod
    def outlasts_a_message(self) -> bool:
        """Whether a stop should wait for its backlog for longer than one message may take."""

    @abc.abstractmethod
    def limit_backlog(self, until: float, *, cut_at: float, admits_slow: bool) -> None:
        """Let a hold begin a backlog that should end by then, and any other until `cut_at`."""

    @abc.abstractmethod
    def close_if_held(self, now: float) -> None:
        """Close the socket if its handler waits for a message, and would not get one."""

    @abc.abstractmethod
    def hold(self, on_finished: Callable[[], object] | None, served: Served) -> None:
        """Hold further messages. With a callback, the current one is work until it ends."""

    @abc.abstractmethod
    def release(self) -> None:
        """Undo `hold`."""


class MessageHold(Hold):
    """The hold of one activity's sockets. It lasts from the first `update` that finds a socket."""

    def __init__(self, activity: Activity) -> None:
        self._activity: Final = activity
        self._held_at: dict[Socket, float] = {}
        self._awaited: dict[Socket, float] = {}  # when each got its message
        self._flushed_at: dict[Socket, float] = {}  # for those whose message has just ended
        self._brief_until = NEVER
        self._served_until = NEVER  # the end of the first stage
        self._is_required = True

    @override
    def is_brief(self, now: float) -> bool:
        return now < min(self._brief_until, self.finished_at)

    def keeps_open(self, socket: Socket, now: float) -> bool:
        """Whether a socket may still get a response, or the broadcast of a quick message."""
        return self.is_brief(now) or now < self._flushed_at.get(socket, now)

    @override
    def has_slow_message(self, now: float) -> bool:
        arrivals = (socket.message_at for socket in self._sockets())
        return any(at is not None and _BRIEF_S <= now - at < MESSAGE_S for at in arrivals)

    @override
    def update(
        self,
        now: float,
        until: float,
        *,
        is_exiting: bool,
        backlogs_since: float | None = None,
        backlogs_until: float = NEVER,
        hurried_at: float = -math.inf,
    ) -> None:
        """Hold every socket, and let its message be work if it has time, at most until then.

        The time for backlogs counts from `backlogs_since`, or else from the beginning of the hold.
        It is `NEVER` unless the move is required. In the first stage, that time does not begin
        before `hurried_at`. A backlog that is too long for it is cut at `backlogs_until`.
        """
        sockets = self._sockets()
        if not self.is_active:
            if not sockets:
                return
            self.began_at, self.finished_at, self._brief_until = now, NEVER, now + _BRIEF_S
            self._held_at, self._served_until = {}, NEVER
        self._held_at = {socket: self._held_at.get(socket, now) for socket in sockets}
        # An exit may be killed before `until`, so it has no time for two slow messages in a row.
        has_time = now + MESSAGE_S <= until and not is_exiting
        since = self.began_at if backlogs_since is None else backlogs_since
        self._is_required = since < NEVER
        since = max(since, min(hurried_at, self._served_until))
        ends_at = min(since + MESSAGE_S, until)
        for socket in sockets:
            socket.limit_backlog(ends_at, cut_at=backlogs_until, admits_slow=has_time)
        if self._is_serving and not self._may_serve(now, has_time=has_time):
            self._end_serving(now)
        self.serves_all = self._is_serving and any(one.outlasts_a_message for one in sockets)
        self._activity.holds_messages = not self.serves_all
        self._hold_sockets(now, until)
        if not self._is_serving:
            self._close_early(now)

    @property
    def _is_serving(self) -> bool:
        return self._served_until == NEVER

    def _may_serve(self, now: float, *, has_time: bool) -> bool:
        arrivals = (socket.message_at for socket in self._held_at)
        running = [at for at in arrivals if at is not None and now < at + MESSAGE_S]
        if any(map(self._has_lasting_work, self._held_at)):
            running.append(self.began_at)
        oldest_at = min(running, default=NEVER)
        if oldest_at <= self.began_at:
            return has_time or now < oldest_at + _BRIEF_S
        if now >= oldest_at + QUICK_MESSAGE_S:  # a served message has turned out slow
            return False
        return has_time and self._other_work_at() < NEVER and not self._activity.is_stopping

    def _end_serving(self, now: float) -> None:
        # The last served messages need a moment for their responses.
        self._served_until, self.finished_at = now, NEVER
        if now > self.began_at:
            self._flushed_at = dict.fromkeys(self._held_at, now + _FLUSH_S)
        if self._activity.is_paused:  # or new requests would begin in that moment
            self._brief_until = now + _BRIEF_S

    def _hold_sockets(self, now: float, until: float) -> None:
        awaited_before, self._awaited = self._awaited, {}
        served = Served.QUICK if self._is_serving else Served.UPLOADS
        served = Served.ALL if self.serves_all else served
        for socket, held_at in self._held_at.items():
            message_at = self._awaited_since(socket, held_at, now)
            if message_at is None or now >= until:
                socket.hold(None, served)
                continue
            socket.hold(self._activity.notify, served)
            self._awaited[socket] = message_at
            if socket not in awaited_before:
                self._activity.begin(socket)  # so that the work looks younger than the connection
        self._flushed_at = {socket: at for socket, at in self._flushed_at.items() if now < at}
        self._flushed_at |= dict.fromkeys(awaited_before.keys() - self._awaited, now + _FLUSH_S)
        if self._awaited:
            self.finished_at = NEVER
            self._brief_until = min(self._brief_until, min(self._awaited.values()) + _BRIEF_S)
        else:
            self.finished_at = min(self.finished_at, now + _FLUSH_S)

    def _has_lasting_work(self, socket: Socket) -> bool:
        """Whether the stop waits for the socket, however long ago its work began."""
        return socket.has_backlog or (not self._is_required and socket.is_busy)

    def _awaited_since(self, socket: Socket, held_at: float, now: float) -> float | None:
        """Return when the socket's message or backlog began, if the stop waits for it."""
        if self._has_lasting_work(socket):
            return held_at
        message_at = socket.message_at
        is_awaited = message_at is not None and self._is_awaited(message_at, held_at, now)
        return message_at if is_awaited else None

    def _is_awaited(self, message_at: float, held_at: float, now: float) -> bool:
        if now >= message_at + MESSAGE_S:
            return False
        if not self._is_serving and message_at <= self._served_until:
            return True
        if message_at >= held_at + MESSAGE_S:
            return False
        # Sockets that are still served may never be idle at the same moment, and an upload's quick
        # message can end after the close.
        return message_at < held_at + _BACKLOG_S or now >= message_at + QUICK_MESSAGE_S

    def _close_early(self, now: float) -> None:
        """Close the held sockets whose clients could otherwise send into them for long."""
        waits_since = min(self._served_until, self._other_work_at(), *self._awaited.values())
        if now < waits_since + _BRIEF_S:
            return
        for socket in self._held_at:
            if not self.keeps_open(socket, now):
                socket.close_if_held(now)

    @override
    def next_update_at(self, now: float) -> float:
        if now < self.finished_at < NEVER:
            return self.finished_at
        if not self._held_at:
            return NEVER
        return min((at for at in self._flushed_at.values() if now < at), default=now + _CHECK_S)

    @override
    def release(self, *, only_idle: bool = False) -> None:
        self.began_at, self.finished_at, self._awaited = NEVER, -math.inf, {}
        self._activity.holds_messages = self.serves_all = False
        for socket in list(self._held_at):
            if not only_idle or socket.message_at is None:
                socket.release()
                del self._held_at[socket]

    def _sockets(self) -> list[Socket]:
        return [use for use in self._activity.requests() if isinstance(use, Socket)]

    def _other_work_at(self) -> float:
        """Return when the oldest running request or block began."""
        work = self._activity.work()
        return min((at for use, at in work.items() if not isinstance(use, Socket)), default=NEVER)
