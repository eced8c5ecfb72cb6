"""Lets a web response wait for saves, by the rules of `stored/request_keys.py`.

A write waits before each message that tells the client of the result: the start of the response,
and its end. If the length is known, the start is kept until the first part of the body. An ordinary
response is thus delayed once, and not by a second write for the changes of other requests.

A response that is sent from inside a transaction fails, because its background tasks would run
before the commit. A transaction may also be open in another task or thread when a success ends. It
may be a FastAPI dependency, which middleware runs in a task of its own, and which can still fail.
Or the handler may have left that task behind, and it does not concern the response. Only a
dependency always ends before the application returns. So the end of the response is *held* until
then, while the application goes on. It is also held after a failed block, whose error may still be
on its way.

A read waits once, before its start. `held_read.py` keeps its response, so that its application need
not wait.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable
from functools import partial
from typing import Final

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
from shard_coordinator.asgi.rejection import as_rejection
from shard_coordinator.asgi.servers.aborts import abort_response
from shard_coordinator.asgi.serving.held_read import HeldRead
from shard_coordinator.asgi.serving.save_waits import CLIENT_LEFT, release_slot, wait_with_client
from shard_coordinator.errors import OutcomeUnknown, Refused, ShardCoordinatorError, Unavailable
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.ownership.shard import Shard
from shard_coordinator.stored.backends import POOL_HINT
from shard_coordinator.stored.failures import (
    FailureRecord,
    RequestFailures,
    last_failure,
    load_error,
)
from shard_coordinator.stored.request_keys import RequestKeys

_log: Final = logging.getLogger(__name__)

UNAVAILABLE: Final = "The key's state is unavailable."
_NOT_CONFIRMED: Final = "The database has not confirmed the change in time. It may still be saved."
_DISCARDED: Final = "The key was changed, deleted or moved during the request."
_NO_CONTENT: Final = (204, 304)
_LOG_INTERVAL_S: Final = 5.0
NO_KEYS: Final = contextlib.nullcontext()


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
            template, values = "key_not_available path=%r", [scope["path"]]
            if POOL_HINT in getattr(error, "__notes__", ()):
                template, values = f"{template} hint=%s", [*values, POOL_HINT]
            _log.error(template, *values, exc_info=error)
        self._counts.errors["store"] += 1


async def serve_with_stores(
    app: App, scope: Scope, receive: Receive, send: Send, errors: StoreErrors, *, shard: Shard
) -> None:
    """Run an HTTP request on a shard whose `state` generator has opened a `Stored`."""
    keys = RequestKeys(None, shard, is_write=is_write(scope)) if may_wait(scope) else None
    failures, client = RequestFailures(), ClientWatch(scope, receive)
    response = StoredResponse(app, scope, send, errors, failures=failures, keys=keys)
    if keys is not None and not keys.is_write:
        keys.wait_before_read = partial(wait_with_client, scope, client)
    try:
        with failures, keys or NO_KEYS:
            if keys is not None and not keys.is_write:
                await keys.hold_read_for_generators()
            await response.run(client.receive)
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
        "_failures",
        "_held",
        "_is_replaced",
        "_is_success",
        "_keys",
        "_last",
        "_read",
        "_report",
        "_save_error",
        "_scope",
        "_send",
        "_start",
        "_waits",
    )

    def __init__(
        self,
        app: App,
        scope: Scope,
        send: Send,
        errors: StoreErrors,
        *,
        failures: FailureRecord,
        keys: RequestKeys | None,
    ) -> None:
        """Without `keys`, the response waits for nothing."""
        self._app: Final = app
        self._scope: Final = scope
        self._send: Final = send
        self._report: Final = errors.report
        self._failures: Final = failures
        self._keys: Final = keys
        self._held: list[Message] | None = None  # of a write, until the application has returned
        self._read: HeldRead | None = None
        self._start: Message | None = None  # while it is kept
        self._last: Message | None = None  # that was passed on
        self._bytes_left = math.inf
        self._waits = False  # a write, before one of its further messages
        self._is_success = False
        self._is_replaced = False
        self._save_error: Exception | None = None

    async def run(self, receive: Receive) -> None:
        """Run the application, and send what is still held when it has ended."""
        try:
            await self._app(self._scope, receive, self.send)
        except Exception:
            if self._read is not None and self._read.is_complete:  # as when a background task fails
                await self._read.finish(receive)
                self._save_error = None  # it has not caused this exception
            raise
        else:
            if self._held is not None:
                await self._send_held(self._held)
            elif self._read is not None:
                await self._read.finish(receive)
                if self._read.error is not None:
                    raise self._read.error
        finally:
            if self._read is not None:
                self._read.close()
                self._read = None  # it refers to this object

    async def send(self, message: Message) -> None:
        """Pass on a message of the application."""
        if self._read is not None:
            await self._read.send(message)
        elif self._held is not None:
            self._held.append(message)
        elif self._is_replaced:
            return
        elif message["type"] == "http.response.start" and self._last is None:
            await self._send_start(message)
        elif self._waits:
            await self._send_after_save(message)
        elif self._last is None and message["type"].startswith("http.response."):
            await self._send(message)  # such as an early hint
        else:
            await self._pass_on(message)

    def _pass_on(self, message: Message) -> Awaitable[None]:
        self._last = message
        return self._send(message)

    async def _send_start(self, start: Message) -> None:
        status, keys = start["status"], self._keys
        if status == 500 and (failure := self._failure()) is not None:
            await self._replace(failure)
            return
        if keys is not None and status < 500:
            if keys.is_write:
                self._waits, self._is_success = True, status < 400
                record_of(self._scope).awaits_save = True
                self._bytes_left = _length_of(start)
                if self._bytes_left != math.inf:
                    self._start = start
                    return
                await self._save(is_end=False)
            elif keys.unconfirmed():
                self._read = HeldRead(
                    self._scope, keys, start, _length_of(start), send=self._pass_on, fail=self._fail
                )
                return
            else:
                keys.record_start()
        await self._pass_on(start)

    async def _send_after_save(self, message: Message) -> None:
        """Pass on a further message of the response to a write."""
        self._bytes_left -= len(message.get("body", b""))
        # A client that has all the stated bytes does not wait for a last, empty message.
        is_end = self._bytes_left <= 0 or not message.get("more_body")
        if is_end and self._is_success and self._must_hold():
            self._held = [message]
            return
        if is_end or self._start is not None:
            await self._save(is_end=is_end)
        if (start := self._start) is not None:
            self._start = None
            await self._pass_on(start)
        await self._pass_on(message)

    def _must_hold(self) -> bool:
        return self._keys is not None and self._keys.has_uncommitted_block()

    async def _send_held(self, held: list[Message]) -> None:
        await self._save(is_end=True)
        for message in filter(None, (self._start, *held)):
            await self._pass_on(message)

    async def _save(self, *, is_end: bool) -> None:
        if self._save_error is not None:
            raise self._save_error
        if (keys := self._keys) is None:
            return
        record = record_of(self._scope)
        record.awaits_save = True
        slot_timer = release_slot(self._scope, keys, is_end=is_end)
        try:
            await keys.save(is_success=self._is_success)
        except Exception as error:
            await self._fail(error)
            raise  # so that no stream goes on, and no background task runs
        finally:
            if slot_timer is not None:
                slot_timer.cancel()
        record.awaits_save = is_end
        self._waits = self._bytes_left > 0
        keys.record_start()

    async def _fail(self, error: Exception) -> None:
        """Replace or break off a response whose wait has ended without a save."""
        self._save_error, self._start = error, None
        if error is CLIENT_LEFT:  # outer middleware still expects a response
            self._is_replaced = True
            await respond(self._app, self._scope, self._send, 503, UNAVAILABLE)
        elif self._last is not None:
            self._report(self._scope, error)
            abort_response(self._scope, may_end_others=False)
        elif (failure := self._failure()) is not None:
            await self._replace(failure)
        if self._read is not None and self._read.is_complete and self._read.has_timed_out:
            return  # the key is still live, so the read's background tasks may finish
        if self._keys is not None:
            # Some adapters for WSGI wait for ever once their sending task has failed.
            asyncio.get_running_loop().call_later(CLEANUP_S, self._keys.cancel_request)

    async def explain(self, error: Exception) -> bool:
        """Respond to the application's exception if it is the store's. Return whether it was."""
        if self._save_error is not None and self._is_replaced:
            return True
        failure = self._failure()
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        if failure is None or (failure is not error and load_error(failure) is not error):
            return False
        if self._last is None:
            if not self._is_replaced:
                await self._replace(failure)
            return True
        if self._last["type"] not in {"websocket.accept", "websocket.send"}:
            return False  # the server must break off the response
        self._report(self._scope, error)
        with contextlib.suppress(OSError, RuntimeError):  # the client closed it first
            await self._send({"type": "websocket.close", "code": SERVICE_RESTART})
        return True

    def _failure(self) -> Exception | None:
        failure = self._save_error or last_failure(self._failures)
        cause = load_error(failure)
        if isinstance(failure, Refused) or (cause and as_rejection(cause)):
            return None  # a 503 would ask the client to try again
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
