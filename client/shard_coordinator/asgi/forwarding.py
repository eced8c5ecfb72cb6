"""Both ends of a forwarded request."""

import asyncio
import contextlib
import functools
from collections.abc import Set as AbstractSet
from typing import Any, Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.admission.client_watch import ClientWatch
from shard_coordinator.asgi.base.messages import (
    SERVICE_RESTART,
    Message,
    Progress,
    Scope,
    Send,
    is_write,
)
from shard_coordinator.asgi.base.record import RECORD, RequestRecord, is_long_poll, record_of
from shard_coordinator.asgi.exchange import Exchange, ResponseInterrupted
from shard_coordinator.asgi.link.scope_identity import (
    NAMES,
    NOT_SENT,
    add_placeholders,
    mark_unset,
    portable_identity,
)
from shard_coordinator.asgi.polls import ForwardedPoll
from shard_coordinator.asgi.servers.aborts import abort_response
from shard_coordinator.asgi.servers.body_limit import (
    CURRENT_LIMIT,
    RAISE_LIMIT,
    SENDER_LIMIT,
    SetLimit,
    may_exceed_limit,
    stated_length,
)
from shard_coordinator.asgi.serving.open_requests import OpenRequests
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.channels import Channel, Kind, Link
from shard_coordinator.link.portable import plain_items
from shard_coordinator.link.typed_values import rebuild_items, typed_items
from shard_coordinator.values.errors import rebuild_error

# The kit's keys in the scope that is sent. Workers of the last release use the same ones.
_STORED_KEY: Final = "shard_coordinator.key"
_LONG_POLL: Final = "shard_coordinator.long_poll"
_SESSION: Final = "shard_coordinator.session"
_WAITED_S: Final = "shard_coordinator.waited_s"  # how much of `timeout_s` the request has used
_UNSENT_STATE: Final = "shard_coordinator.unsent_state"
_UNSET: Final = "shard_coordinator.unset"  # names in the state whose values could not be sent
# By part of the scope, the values that MessagePack would change. They also count as not sent, and
# replace their placeholders in the owner.
_TYPED: Final = "shard_coordinator.typed"
_SCOPE_KEYS: Final = {
    RECORD,
    *("type", "asgi", "http_version", "method", "scheme", "path", "raw_path", "query_string"),
    *("root_path", "app_root_path", "headers", "client", "server", "subprotocols"),
}
# Other extensions refer to files of the owner's machine or objects of the server.
_EXTENSIONS: Final = {"websocket.http.response", "http.response.trailers", "tls"}
_DISCONNECTS: Final = {"http.disconnect", "websocket.disconnect"}
_ABNORMAL_CLOSURE: Final = 1006
_LAST_MESSAGES_S: Final = 1.0  # for the server to return what a closed WebSocket has left unread


class OwnerError(RuntimeError):
    """A forwarded request failed in the worker that owns its shard."""

    original: Exception | None = None
    """A copy of the application's exception, for the middleware around `ShardMiddleware`."""


class OwnerLostError(RuntimeError):
    """The link ended during a request. The owner may have processed it."""

    has_response = False
    """Whether the response had begun, so that it can only be broken off."""


def portable_scope(scope: Scope, lifespan: Scope) -> Scope:
    """Return the part of a request's scope that its owner needs. It shares the record."""
    # Removing a few entries is faster than copying the others one by one.
    portable = {**scope}
    for name in (others := scope.keys() - _SCOPE_KEYS):
        del portable[name]
    if not others.isdisjoint(NAMES):
        portable |= portable_identity(scope)
        _add_typed(portable, "scope", scope, portable[NOT_SENT].keys() - {"session"})
    if extensions := scope.get("extensions"):
        portable["extensions"] = {
            name: extensions[name] for name in extensions.keys() & _EXTENSIONS
        }
    if parameters := scope.get("path_params"):  # from the route of a parent application
        portable["path_params"] = plain_items(parameters.items())
        _add_typed(portable, "path_params", parameters, parameters.keys() - portable["path_params"])
    if scope.get("state") and (names := _changed_state(scope, lifespan)):
        state = portable["state"] = plain_items((name, scope["state"][name]) for name in names)
        # The lifespan's default, or a missing user, would pass for the value that cannot be sent.
        if unset := names.difference(state) & NAMES.union(lifespan.get("state", ())):
            portable[_UNSET] = list(unset)
        _add_typed(portable, "state", scope["state"], names.difference(state, ["session"]))
    if may_exceed_limit(scope):
        portable[SENDER_LIMIT] = scope[CURRENT_LIMIT]
    return portable


def _add_typed(portable: Scope, part: str, values: Scope, names: AbstractSet[str]) -> None:
    if names and (typed := typed_items((name, values[name]) for name in names)):
        portable.setdefault(_TYPED, {})[part] = typed


def lost_names(scope: Scope, portable: Scope, lifespan: Scope) -> set[str]:
    """Return the names of the values that outer layers have set, and that `portable` lacks."""
    lost: set[str] = set()
    if NOT_SENT in portable:
        lost |= _unsent(portable, "scope", set(portable[NOT_SENT]))
    if "path_params" in portable:
        lost |= _unsent(portable, "path_params", set(scope["path_params"]))
    return lost | unsent_state(scope, portable, lifespan)


def unsent_state(scope: Scope, portable: Scope, lifespan: Scope) -> set[str]:
    """Return those of `lost_names` that are in the request's state."""
    if "state" not in portable:
        return set()
    return _unsent(portable, "state", _changed_state(scope, lifespan))


def _unsent(portable: Scope, part: str, names: set[str]) -> set[str]:
    return names.difference(portable.get(part, ()), portable.get(_TYPED, {}).get(part, ()))


def _scope_for_link(portable: Scope) -> Scope:
    """Return a copy with plain keys in place of the record."""
    record, sent = record_of(portable), {**portable}
    del sent[RECORD]
    if record.stored_key is not None:
        sent[_STORED_KEY] = record.stored_key
    if record.is_declared_poll:
        sent[_LONG_POLL] = True
    if record.session is not None:
        sent[_SESSION] = record.session
    if record.unsent_state:
        sent[_UNSENT_STATE] = record.unsent_state
    if record.slot_request is not None:
        sent[_WAITED_S] = lease_now_s() - record.slot_request.arrived_at
    return sent


def _restore_record(scope: Scope) -> float:
    """Undo `_scope_for_link`, and return how long the request has already waited."""
    scope[RECORD] = RequestRecord(
        stored_key=scope.pop(_STORED_KEY, None),
        is_declared_poll=scope.pop(_LONG_POLL, False),
        session=scope.pop(_SESSION, None),
        unsent_state=scope.pop(_UNSENT_STATE, None),
    )
    waited_s: float = scope.pop(_WAITED_S, 0.0)
    return waited_s


def _changed_state(scope: Scope, lifespan: Scope) -> set[str]:
    """Return the names that outer middleware has added to the request's state, or replaced."""
    state, defaults = scope.get("state") or {}, lifespan.get("state", {})
    return {name for name in state if name not in defaults or state[name] is not defaults[name]}


async def forward(
    link: Link,
    key: str,
    scope: Scope,
    client: ClientWatch,
    send: Send,
    *,
    first: Message | None,
    relays: OpenRequests | None = None,
    set_limit: SetLimit | None = None,
) -> None:
    """Send a request to its owner, and pass the response to the client.

    `scope` is a `portable_scope`, and `first` was already read from the client. `relays` gets the
    requests that this worker's exit may have to end. `set_limit` gets a route's higher body limit.

    Raises `Misdirected` only if the application never saw the request. Nothing has then been read
    or sent, so the request can be retried.
    """
    channel = link.open((key, _scope_for_link(scope), client.replay(first)))
    channel.key = key
    try:
        is_plain = scope["type"] == "http" and not is_long_poll(scope) and set_limit is None
        if is_plain and (response := await channel.whole_response()) is not None:
            await _send_whole(send, *response)
        elif relays is None:
            await _relay(channel, set_limit, scope, client, send)
        else:
            relay = functools.partial(_relay, channel, set_limit, scope, client)
            if is_long_poll(scope):
                await relays.run(ForwardedPoll(scope, send, channel), relay)
            else:
                await relays.run(Exchange(scope, send), relay)
    finally:
        channel.close(Kind.ABORT)


async def _send_whole(send: Send, start: Message, body: bytes) -> None:
    start["headers"] = list(map(tuple, start.get("headers") or ()))
    await send(start)
    await send({"type": "http.response.body", "body": body})


async def _relay(
    channel: Channel, set_limit: SetLimit | None, scope: Scope, client: ClientWatch, send: Send
) -> None:
    """Pass messages in both directions until the channel closes."""
    upload, sent = _Upload(client, channel), Progress()
    try:
        while True:
            kind, payload = await channel.get()
            if kind is Kind.MESSAGE and set_limit and payload["type"] == RAISE_LIMIT:
                await set_limit(payload["limit"])
            elif kind is Kind.MESSAGE:
                _prepare(payload, sent)
                await send(payload)
            elif kind is not Kind.READ:
                break
            elif payload:
                upload.watch()
            elif channel.last is None:
                upload.start()
    except Exception as refused:
        if scope["type"] != "websocket":
            raise
        # The client has closed the socket. Its last messages and its close code are still unread.
        await upload.finish()
        if not isinstance(refused, OSError):
            raise
        return
    finally:
        channel.close(Kind.ABORT)
        upload.cancel()
    if kind is Kind.RESPONSE:
        await _send_whole(send, *payload)
    elif kind is not Kind.END and not sent.is_complete:  # the owner logs a failed background task
        upload.raise_error()
        await _report_failure(kind, payload, sent, scope, send)


def _prepare(message: Message, sent: Progress) -> None:
    """Restore the types that the link has changed, and record the message."""
    if headers := message.get("headers"):
        message["headers"] = list(map(tuple, headers))
    if sent.first is None:
        sent.first = message
    sent.last = message


async def _report_failure(
    kind: Kind, reason: Any, sent: Progress, scope: Scope, send: Send
) -> None:
    if kind is Kind.REJECT:
        raise Misdirected(reason)
    if kind is Kind.ABORT and sent.is_open_websocket:
        await send({"type": "websocket.close", "code": SERVICE_RESTART})
        return
    if kind is Kind.ABORT and sent.is_reconnecting_stream(scope):
        await send({"type": "http.response.body", "body": b""})
        return
    # The server sends an error, or breaks off a partial response.
    if kind is Kind.ABORT:
        if sent.is_streaming:
            abort_response(scope)
        lost = OwnerLostError(reason)
        lost.has_response = sent.first is not None
        raise lost
    error = OwnerError(reason["text"])
    error.original = rebuild_error(reason)
    if sent.is_streaming:
        # Without the middleware, an exception of the application ends no other request.
        abort_response(scope, may_end_others=isinstance(error.original, ResponseInterrupted))
    raise error


class _Upload:
    """Passes the client's messages to the owner, once that asks for them."""

    _error: Exception | None = None
    _messages: asyncio.Task[None] | None = None
    _watch: asyncio.Task[None] | None = None

    def __init__(self, client: ClientWatch, channel: Channel) -> None:
        self._client: Final = client
        self._channel: Final = channel

    def watch(self) -> None:
        """Pass on only a disconnect. The body stays here, because the owner may still reject it."""
        self._watch = self._watch or asyncio.create_task(self._send_disconnect())

    def start(self) -> asyncio.Task[None]:
        if self._watch is not None:
            self._watch.cancel()  # its disconnect could overtake the body
        self._messages = self._messages or asyncio.create_task(self._send_messages())
        return self._messages

    async def finish(self) -> None:
        """Pass on what a closed WebSocket has left unread, however far the owner is behind."""
        self._channel.lift_window()  # the server's buffers bound it
        await asyncio.wait({self.start()}, timeout=_LAST_MESSAGES_S)

    def cancel(self) -> None:
        for task in filter(None, (self._messages, self._watch)):
            task.cancel()

    def raise_error(self) -> None:
        """Raise what `receive` has raised, if anything."""
        if self._error is not None:
            raise self._error

    async def _send_disconnect(self) -> None:
        if await self._client.client_left():
            with contextlib.suppress(OSError):
                await self._channel.send({"type": "http.disconnect"})

    async def _send_messages(self) -> None:
        try:
            while True:
                message = await self._client.receive()
                await self._channel.send(message)
                if message["type"] in _DISCONNECTS:
                    return
        except Exception as error:  # noqa: BLE001 - see `raise_error`
            if self._channel.last is None:
                self._channel.close(Kind.ABORT)
                self._error = error


class ForwardedRequest:
    """Presents a channel to the owner's application as an ASGI request."""

    __slots__ = (
        "_came_with_body",
        "_channel",
        "_disconnect",
        "_first",
        "_is_reading",
        "_limit",
        "key",
        "scope",
        "waited_s",
    )

    def __init__(self, channel: Channel, request: Any, lifespan: Scope) -> None:
        key, scope, first = request
        scope["headers"] = list(map(tuple, scope["headers"]))
        for name in ("client", "server"):
            if scope.get(name):
                scope[name] = tuple(scope[name])
        scope["state"] = {**lifespan.get("state", {}), **scope.get("state", {})}
        for name in scope.pop(_UNSET, ()):
            mark_unset(scope["state"], name)
        if NOT_SENT in scope:
            add_placeholders(scope, scope.pop(NOT_SENT))
        for part, typed in scope.pop(_TYPED, {}).items():
            (scope if part == "scope" else scope[part]).update(rebuild_items(typed))
        if "router" in lifespan and "type" not in lifespan:  # of the parent, if the app is mounted
            scope["router"] = lifespan["router"]
        if "app" in lifespan:  # Starlette sets it outside its middleware stack
            scope["app"] = lifespan["app"]
        self.key: Final[str] = key
        self.scope: Final[Scope] = scope
        self._channel: Final = channel
        self._first: Message | None = first
        self._came_with_body: Final = first is not None
        self._disconnect: Message | None = None
        self.waited_s: Final = _restore_record(scope)
        self._is_reading = False
        self._limit: int | None = scope.pop(SENDER_LIMIT, None)

    @property
    def send(self) -> Send:
        """The application's `send`."""
        return self._channel.send if self._limit is None else self._send_after_limit

    async def _send_after_limit(self, message: Message) -> None:
        await self._report_limit()
        await self._channel.send(message)

    async def _report_limit(self) -> None:
        limit = self.scope.get(CURRENT_LIMIT, 0)
        if self._limit is not None and limit > self._limit and self._channel.last is None:
            self._limit = limit
            await self._channel.send({"type": RAISE_LIMIT, "limit": limit})

    def watch_client(self) -> None:
        """Have a disconnect sent here in advance, unless an unread body would come before it.

        `is_disconnected()` does not wait, so it sees only what has already arrived.
        """
        is_open = self.scope["type"] == "http" and self._channel.last is None
        if is_open and (self._came_with_body or stated_length(self.scope) == 0):
            self._request_messages()

    @property
    def read_bytes(self) -> None:
        """None, because a body of unknown length stays with the forwarder."""

    async def keep_body(self) -> None:
        """Do nothing, because the forwarder has done that."""

    async def client_left(self) -> bool:
        """Wait until the client or its forwarder has left, before the application has begun."""
        self._channel.request_disconnect()
        await self._channel.get()
        if is_write(self.scope) and stated_length(self.scope) == 0:  # it may still run
            self._first, self._disconnect = None, {"type": "http.disconnect"}
        return True

    def _request_messages(self) -> None:
        if not self._is_reading:
            self._is_reading = True
            self._channel.request_messages()

    async def receive(self) -> Message:
        """Return the client's next message. A disconnect replaces an empty body, as in uvicorn."""
        message = await self._next_message()
        if message["type"] == "http.request" and not message.get("body"):
            following = self._channel.peek()
            has_left = following is not None and following["type"] == "http.disconnect"
            if has_left and stated_length(self.scope) == 0:
                return await self._next_message()
        return message

    async def _next_message(self) -> Message:
        if self._first is not None:
            message, self._first = self._first, None
            return message
        if self._disconnect is not None:
            return self._disconnect
        await self._report_limit()
        self._request_messages()
        received: Message
        kind, received = await self._channel.get()
        if kind is not Kind.MESSAGE:
            received = {"type": f"{self.scope['type']}.disconnect", "code": _ABNORMAL_CLOSURE}
        if received["type"] in _DISCONNECTS:
            self._disconnect = received
        return received
