"""The response to a request that uses a `Stored`: it reports success only after the save.

The wait comes before each message that tells the client of a success: the start of the response,
and its end. If the length is known, the start is kept until the first part of the body. An ordinary
response is thus delayed once, and not by a second write for the changes of other requests.
"""

import asyncio
import contextlib
import logging
import math
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.log_throttle import LogThrottle
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.base.messages import (
    AWAITS_SAVE,
    RELEASE_SLOT,
    SERVICE_RESTART,
    App,
    Message,
    Receive,
    Scope,
    Send,
)
from shard_coordinator.asgi.base.responses import respond, respond_with
from shard_coordinator.asgi.servers.aborts import abort_response
from shard_coordinator.errors import OutcomeUnknown, Refused, ShardCoordinatorError, Unavailable
from shard_coordinator.executor.deadlines import CLEANUP_S
from shard_coordinator.stored.request_keys import RequestKeys
from shard_coordinator.stored.values import StoredValue, last_failure

_log: Final = logging.getLogger(__name__)

UNAVAILABLE: Final = "The key's state is unavailable."
_NOT_CONFIRMED: Final = (
    b"The database has not confirmed the change in time. It may still be saved.\n"
)
_DISCARDED: Final = "The key was changed, deleted or moved during the request."
_NO_CONTENT: Final = (204, 304)
_LOG_INTERVAL_S: Final = 5.0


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
    """Run a write on a shard whose `state` generator has opened a `Stored`."""
    keys = RequestKeys(None)
    response = StoredResponse(app, scope, send, errors, stored=None, keys=keys)
    try:
        with keys:
            await app(scope, receive, response.send)
    except Exception as error:
        if not await response.explain(error):
            raise


class StoredResponse:
    """Holds a success until the save, and answers 503 with the cause if the store fails.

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
        self._start: Message | None = None  # while it is kept
        self._last: Message | None = None  # that was passed on
        self._bytes_left = math.inf
        self._is_success = False  # and the client does not have all of it yet
        self._is_replaced = False
        self._save_error: Exception | None = None

    async def send(self, message: Message) -> None:
        """Pass on a message of the application."""
        if self._is_replaced:
            return
        if message["type"] == "http.response.start" and self._last is None:
            status = message["status"]
            if status == 500 and (failure := self._failure()) is not None:
                await self._replace(failure)
                return
            self._is_success = self._keys is not None and status < 400
            if self._is_success:
                self._scope[AWAITS_SAVE] = True
                self._bytes_left = _length_of(message)
                if self._bytes_left != math.inf:
                    self._start = message
                    return
                await self._save(is_end=False)
        elif self._is_success:
            self._bytes_left -= len(message.get("body", b""))
            # A client that has all the stated bytes does not wait for a last, empty message.
            is_end = self._bytes_left <= 0 or not message.get("more_body")
            if is_end or self._start is not None:
                await self._save(is_end=is_end)
                self._is_success = self._bytes_left > 0
            if (start := self._start) is not None:
                self._start, self._last = None, start
                await self._send(start)
        elif self._last is None and message["type"].startswith("http.response."):
            await self._send(message)  # such as an early hint
            return
        self._last = message
        await self._send(message)

    async def _save(self, *, is_end: bool) -> None:
        if self._save_error is not None:
            raise self._save_error
        scope, keys = self._scope, self._keys
        if keys is None:
            return
        scope[AWAITS_SAVE] = True
        if is_end and (release_slot := scope.get(RELEASE_SLOT)) is not None:
            release_slot()  # or a slow database would leave no slot for reads
        try:
            await keys.save()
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
        scope[AWAITS_SAVE] = is_end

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
        if isinstance(failure, Refused):  # a 503 would ask the client to try again
            return None
        return failure if isinstance(failure, ShardCoordinatorError) else None

    async def _replace(self, failure: Exception) -> None:
        app, scope, self._is_replaced = self._app, self._scope, True
        self._report(scope, failure)
        if isinstance(failure, OutcomeUnknown):  # without Retry-After: a retry could count twice
            headers = {"content-type": "text/plain; charset=utf-8"}
            await respond_with(app, scope, self._send, 503, headers=headers, body=_NOT_CONFIRMED)
        else:
            text = UNAVAILABLE if isinstance(failure, Unavailable) else _DISCARDED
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
