"""The response to a request that uses a `Stored`: it tells of a change only after the save.

The response to a write waits for its keys' changes, unless it reports a server error. The wait
comes before each message that tells the client of the result: the start of the response, and its
end. If the length is known, the start is kept until the first part of the body. An ordinary
response is thus delayed once, and not by a second write for the changes of other requests.

A response that is sent from inside a transaction fails, because its background tasks would run
before the commit. A transaction may also be open in another task or thread when a success ends. It
may be a FastAPI dependency, which middleware runs in a task of its own, and which can still fail.
Or the handler may have left that task behind, and it does not concern the response. Only a
dependency always ends before the application returns. So the end of the response is *held* until
then, while the application goes on. It is also held after a failed block, whose error may still be
on its way.

The response to a read may show a change for whose save someone else waits. A client whose write has
timed out would find its change, and rely on it. So the read waits for that save too, once, before
its start. It causes no snapshot and no write, so a read that counts its views is not delayed.
`waiting_reads.py` holds the reads that arrive during that save.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import (
    SERVICE_RESTART,
    App,
    Message,
    Receive,
    Scope,
    Send,
    is_write,
)
from shard_coordinator.asgi.base.record import is_long_poll, record_of
from shard_coordinator.asgi.base.responses import respond, respond_with
from shard_coordinator.asgi.servers.aborts import abort_response
from shard_coordinator.asgi.serving.waiting_reads import wait_before_read
from shard_coordinator.errors import OutcomeUnknown, Refused, ShardCoordinatorError, Unavailable
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.stored import calls
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.values import StoredValue, last_failure

_log: Final = logging.getLogger(__name__)

UNAVAILABLE: Final = "The key's state is unavailable."
_NOT_CONFIRMED: Final = "The database has not confirmed the change in time. It may still be saved."
_DISCARDED: Final = "The key was changed, deleted or moved during the request."
_NO_CONTENT: Final = (204, 304)
_LOG_INTERVAL_S: Final = 5.0
_STREAM_SLOT_S: Final = 1.0  # a waiting stream keeps its slot until the unsaved change is so old


def may_wait(scope: Scope) -> bool:
    """Whether the request's response may wait for a save, and so fail during an outage.

    WebSockets never do, and nor do two kinds of reads. A poll may have taken an item, which a 503
    would lose, and a browser's `EventSource` never reconnects after a 503.
    """
    if is_write(scope):
        return True
    if scope["type"] != "http" or is_long_poll(scope):
        return False
    for name, value in scope["headers"]:
        if name == b"accept" and b"text/event-stream" in value.lower():
            return False
    return True


class StoreErrors:
    """Logs and counts the requests that a store has failed."""

    def __init__(self, counts: RequestCounts) -> None:
        self._counts: Final = counts
        self._log_throttle: Final = LogThrottle(_LOG_INTERVAL_S)

    def report(self, scope: Scope, error: Exception) -> None:
        """Record one request."""
        if self._log_throttle.allows(lease_now_s()):
            _log.error("key_not_available path=%r", scope["path"], exc_info=error)
        self._counts.errors["store"] += 1


async def serve_with_stores(
    app: App, scope: Scope, receive: Receive, send: Send, errors: StoreErrors
) -> None:
    """Run a request on a shard whose `state` generator has opened a `Stored`."""
    keys = RequestKeys(None, is_write=is_write(scope))
    response = StoredResponse(app, scope, send, errors, stored=None, keys=keys)
    client = ClientWatch(scope, receive)
    if not keys.is_write:
        keys.wait_before_read = partial(wait_before_read, scope, client)
    try:
        with keys:
            await app(scope, client.receive, response.send)
            if response.held:
                await response.send_held()
    except Exception as error:
        if not await response.explain(error):
            raise
    finally:
        client.close()


class StoredResponse:
    """Holds a response until the save, and answers 503 with the cause if the store fails.

    That 503 replaces a 500. Some frameworks let the store's exception through, and others send
    their 500 first.
    """

    __slots__ = (
        "_app",
        "_bytes_left",
        "_is_replaced",
        "_is_success",
        "_keys",
        "_last",
        "_report",
        "_save_error",
        "_scope",
        "_send",
        "_start",
        "_stored",
        "_waits",
        "held",
    )

    def __init__(
        self,
        app: App,
        scope: Scope,
        send: Send,
        errors: StoreErrors,
        *,
        stored: StoredValue[Any] | None,
        keys: RequestKeys | None,
    ) -> None:
        """`stored` is the request's own key. Without `keys`, the response waits for nothing."""
        self._app: Final = app
        self._scope: Final = scope
        self._send: Final = send
        self._report: Final = errors.report
        self._stored: Final = stored
        self._keys: Final = keys
        self.held: list[Message] | None = None
        """If this is set when the application has returned, call `send_held`."""
        self._start: Message | None = None  # while it is kept
        self._last: Message | None = None  # that was passed on
        self._bytes_left = math.inf
        self._waits = False  # before one of its further messages
        self._is_success = False
        self._is_replaced = False
        self._save_error: Exception | None = None

    async def send(self, message: Message) -> None:
        """Pass on a message of the application."""
        if self._is_replaced:
            return
        if self.held is not None:
            self.held.append(message)
            return
        if message["type"] == "http.response.start" and self._last is None:
            status = message["status"]
            if status == 500 and (failure := self._failure()) is not None:
                await self._replace(failure)
                return
            self._decide_wait(status)
            if self._waits:
                record_of(self._scope).awaits_save = True
                self._bytes_left = _length_of(message)
                if self._bytes_left != math.inf:
                    self._start = message
                    return
                await self._save(is_end=False)
        elif self._waits:
            self._bytes_left -= len(message.get("body", b""))
            # A client that has all the stated bytes does not wait for a last, empty message.
            is_end = self._bytes_left <= 0 or not message.get("more_body")
            if is_end and self._is_success and self._must_hold():
                self.held = [message]
                return
            if is_end or self._start is not None:
                await self._save(is_end=is_end)
            if (start := self._start) is not None:
                self._start, self._last = None, start
                await self._send(start)
        elif self._last is None and message["type"].startswith("http.response."):
            await self._send(message)  # such as an early hint
            return
        self._last = message
        await self._send(message)

    def _decide_wait(self, status: int) -> None:
        self._is_success = status < 400
        if self._keys is not None and status < 500:
            self._waits = self._keys.is_write or bool(self._keys.unconfirmed())
            if not self._waits:
                self._keys.record_start()

    def _must_hold(self) -> bool:
        return self._keys is not None and self._keys.is_write and self._keys.has_uncommitted_block()

    async def send_held(self) -> None:
        """Wait for the save, and end the response."""
        await self._save(is_end=True)
        for message in filter(None, (self._start, *(self.held or ()))):
            self._last = message
            await self._send(message)

    async def _save(self, *, is_end: bool) -> None:
        if self._save_error is not None:
            raise self._save_error
        scope, keys = self._scope, self._keys
        if keys is None:
            return
        record = record_of(scope)
        record.awaits_save, release = True, record.release_slot
        slot_timer = None if release is None else _release_slot(release, keys, is_end=is_end)
        try:
            if keys.is_write:
                await keys.save(is_success=self._is_success)
            else:
                await calls.join_saves(keys.unconfirmed(), is_end=is_end)
        except Exception as error:
            self._save_error, self._start = error, None
            if self._last is None and (failure := self._failure()) is not None:
                await self._replace(failure)
            elif self._last is not None:
                self._report(scope, error)
                abort_response(scope, may_end_others=False)
            # Some adapters for WSGI wait for ever once their sending task has failed.
            asyncio.get_running_loop().call_later(CLEANUP_S, keys.cancel_request)
            raise  # so that no stream goes on, and no background task runs
        finally:
            if slot_timer is not None:
                slot_timer.cancel()
        record.awaits_save = is_end
        self._waits = keys.is_write and self._bytes_left > 0
        keys.record_start()

    async def explain(self, error: Exception) -> bool:
        """Respond to the application's exception if it is the store's. Return whether it was."""
        if self._save_error is not None and self._is_replaced:
            return True
        failure = self._failure()
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        if failure is not error:
            return False
        if self._last is None:
            if not self._is_replaced:
                await self._replace(error)
            return True
        if self._last["type"] not in {"websocket.accept", "websocket.send"}:
            return False  # the server must break off the response
        self._report(self._scope, error)
        with contextlib.suppress(OSError, RuntimeError):  # the client closed it first
            await self._send({"type": "websocket.close", "code": SERVICE_RESTART})
        return True

    def _failure(self) -> Exception | None:
        failure = self._save_error
        if failure is None and self._stored is not None:
            failure = last_failure(self._stored)
        elif failure is None and self._keys is not None:
            failure = self._keys.refusal
        if isinstance(failure, Refused):  # a 503 would ask the client to try again
            return None
        return failure if isinstance(failure, ShardCoordinatorError) else None

    async def _replace(self, failure: Exception) -> None:
        app, scope, self._is_replaced = self._app, self._scope, True
        self._report(scope, failure)
        is_unknown = isinstance(failure, OutcomeUnknown)
        if is_unknown:
            text = _NOT_CONFIRMED
        else:
            text = UNAVAILABLE if isinstance(failure, Unavailable) else _DISCARDED
        # Without Retry-After: the handler has run, and may have changed this key or another.
        if is_unknown or is_write(scope):
            headers, body = {"content-type": "text/plain; charset=utf-8"}, f"{text}\n".encode()
            await respond_with(app, scope, self._send, 503, headers=headers, body=body)
        else:
            await respond(app, scope, self._send, 503, text)


def _length_of(start: Message) -> float:
    """Return the length of the response's body, or infinity if it states none."""
    if start["status"] in _NO_CONTENT:
        return 0
    headers = start.get("headers", ())
    if isinstance(headers, list | tuple):  # any other iterable may be readable only once
        for name, value in headers:
            if name.lower() == b"content-length" and value.isdigit():
                return int(value)
    return math.inf


def _release_slot(
    release: Callable[[], object], keys: RequestKeys, *, is_end: bool
) -> asyncio.TimerHandle | None:
    """Free a waiting request's slot, or a slow database would leave none for other keys.

    A stream still has its work to do, which the slots limit. So it gets a timer instead.
    """
    if is_end:
        release()
        return None
    return asyncio.get_running_loop().call_later(_STREAM_SLOT_S - keys.unsaved_s(), release)
