"""Bounds the requests that wait for a turn, and drops the reads whose clients have left.

The gaps between slices accept every new request, so a backlog moves from the kernel's bounded queue
into the worker's memory. The bounds are generous, and there is no timeout, because any other server
would serve a long burst too.

Most waits are short, and watching a client costs about as much as a light request. So a request is
counted and watched only once it is *late*.

A write runs although its client has left, as it does in any other server: the sender of a webhook
or a beacon does not wait, and does not retry. But under lasting overload such writes would fill the
memory, so they are dropped while the queue is *crowded*.
"""

import asyncio
import contextlib
import logging
from collections import OrderedDict
from functools import partial
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi.admission.client_watch import SMALL_BODY_BYTES
from shard_coordinator.asgi.admission.turns import Turns, Waiter
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import App, Client, Scope, Send, is_write
from shard_coordinator.asgi.base.record import is_long_poll, record_of
from shard_coordinator.asgi.base.responses import UNAVAILABLE, respond
from shard_coordinator.asgi.servers.body_limit import stated_length
from shard_coordinator.ownership.requests import caller_left
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger(__name__)

REQUESTS_MAX: Final = 20_000
BYTES_MAX: Final = 256 * 1024 * 1024
_CROWDED_BYTES: Final = 16 * 1024 * 1024
_BUFFERED_BYTES: Final = 256 * 1024  # about as much of a large body as servers read unasked
_LATE_S: Final = 0.5
_CHECK_S: Final = 0.1
_LOG_INTERVAL_S: Final = 10.0
_NO_TURN: Final = "request_got_no_turn path=%r waiting=%d waiting_bytes=%d hint=%s"
_DROPPED: Final = "abandoned_write_dropped path=%r waiting=%d waiting_bytes=%d hint=%s"


def runs_without_client(scope: Scope) -> bool:
    """Whether it is a write. A declared poll is none, and could take a message for nobody."""
    return is_write(scope) and not is_long_poll(scope)


class _Request(Waiter):
    size = 0  # while it is late
    unseen_bytes = 0  # likewise: the most that its forwarder keeps of a body without a length
    watch: asyncio.Task[None] | None = None

    def __init__(
        self,
        shard: Shard | None,
        scope: Scope,
        client: Client | None,
        *,
        follows_key: bool,
    ) -> None:
        self.follows_key = follows_key
        self.since: Final = lease_now_s()
        self.shard: Final = shard
        self.scope: Final = scope
        self.client: Final = client


class TurnQueue:
    """The requests of one worker that wait in `turns`."""

    def __init__(self, turns: Turns, counts: RequestCounts) -> None:
        self.turns: Final = turns
        self._counts: Final = counts
        self._new: Final[dict[_Request, float]] = {}  # with the time at which each one is late
        self._late: Final[dict[Shard | None, OrderedDict[_Request, None]]] = {}
        self._late_count = self._late_bytes = self._unseen_bytes = 0
        self._is_check_due = False
        self._log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)

    async def wait(
        self,
        shard: Shard | None,
        scope: Scope,
        client: Client | None,
        *,
        follows_key: bool = False,
    ) -> bool:
        """Wait for a turn. Return False if the request is refused, or must follow its key."""
        if client is not None and runs_without_client(scope):
            await client.keep_body()
        request = _Request(shard, scope, client, follows_key=follows_key)
        self._new[request] = request.since + _LATE_S
        self._schedule_check()
        try:
            return await self.turns.wait(shard, request)
        finally:
            if self._new.pop(request, None) is None:
                self._remove_late(request)

    def _schedule_check(self) -> None:
        if not self._is_check_due:
            self._is_check_due = True
            asyncio.get_running_loop().call_later(_CHECK_S, self._check)

    def _check(self) -> None:
        self._is_check_due = False
        now = lease_now_s()
        for request in [request for request, late_at in self._new.items() if late_at <= now]:
            del self._new[request]
            self._add_late(request)
        while self._late_count > REQUESTS_MAX or self._late_bytes > BYTES_MAX:
            longest = max(self._late.values(), key=len)
            self._report_overload(_NO_TURN, newest := next(reversed(longest)))
            self._refuse(newest)
        if self._new:
            self._schedule_check()

    def _add_late(self, request: _Request) -> None:
        self._late.setdefault(request.shard, OrderedDict())[request] = None
        self._late_count += 1
        length = stated_length(request.scope) if request.scope.get("type") == "http" else 0
        self._set_size(request, body_bytes=length or 0)
        if (client := request.client) is None:
            return
        if length is None and client.read_bytes is None:
            request.unseen_bytes = SMALL_BODY_BYTES
            self._unseen_bytes += request.unseen_bytes
        elif length is None:
            record_of(request.scope).on_body_read = partial(self._count_read_body, request, client)
            self._count_read_body(request, client)
        self._watch_if_needed(request, client)

    def _watch_if_needed(self, request: _Request, client: Client) -> None:
        if request.watch is None and (self._may_drop(request) or _needs_hang_up(request, client)):
            request.watch = asyncio.create_task(self._watch(request, client))

    def _may_drop(self, request: _Request) -> bool:
        """Whether the request should not run if its client has left."""
        is_crowded = self._late_bytes + self._unseen_bytes > _CROWDED_BYTES
        return is_crowded or not runs_without_client(request.scope)

    def _count_read_body(self, request: _Request, client: Client) -> None:
        """A body without a length counts once it has been read, or found to be large."""
        read_bytes = client.read_bytes or 0
        is_large = read_bytes > SMALL_BODY_BYTES
        self._set_size(request, body_bytes=_BUFFERED_BYTES if is_large else read_bytes)
        self._watch_if_needed(request, client)
        self._schedule_check()

    def _set_size(self, request: _Request, *, body_bytes: float) -> None:
        """Record about how much of the request's headers and body is in memory."""
        size = sum(len(name) + len(value) for name, value in request.scope.get("headers", ()))
        size += int(min(body_bytes, _BUFFERED_BYTES))
        self._late_bytes += size - request.size
        request.size = size

    def _remove_late(self, request: _Request) -> None:
        queue = self._late.get(request.shard)
        if queue is None or request not in queue:
            return
        del queue[request]
        if not queue:
            del self._late[request.shard]
        self._late_count -= 1
        self._late_bytes -= request.size
        self._unseen_bytes -= request.unseen_bytes
        record_of(request.scope).on_body_read = None
        if request.watch is not None:
            request.watch.cancel()
            request.watch = None

    async def _watch(self, request: _Request, client: Client) -> None:
        if await client.client_left() and self._may_drop(request):
            record_of(request.scope).refusal = caller_left(lease_now_s() - request.since)
            if runs_without_client(request.scope):
                self._report_overload(_DROPPED, request)
            self._refuse(request)

    def _report_overload(self, template: str, request: _Request) -> None:
        record_of(request.scope).refusal = "the worker is overloaded, and had no turn for it"
        self._counts.errors["overloaded"] += 1
        if self._log_throttle.allows(lease_now_s(), template):
            _log.warning(
                template,
                request.scope["path"],
                self._late_count,
                self._late_bytes,
                "add workers, or split the key if it needs more than one",
            )

    def _refuse(self, request: _Request) -> None:
        self._remove_late(request)
        record_of(request.scope).is_refused = True
        request.dismiss()


def _needs_hang_up(write: _Request, client: Client) -> bool:
    """Whether it may be a forwarded poll, which sees only a hang-up that is already here."""
    return client.read_bytes is None and stated_length(write.scope) == 0


async def refuse(app: App, scope: Scope, send: Send) -> None:
    """Send 503. Even if the client has left, an outer middleware may need a response."""
    with contextlib.suppress(OSError):
        await respond(app, scope, send, 503, UNAVAILABLE)
