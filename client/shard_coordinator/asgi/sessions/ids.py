"""Adds the worker's tag to the session ids in responses, and removes it from requests."""

import hashlib
import re
import secrets
import time
from typing import Final

from shard_coordinator.asgi.base.messages import HAVE_HEADERS, Message, Scope, Send
from shard_coordinator.asgi.sessions import caching
from shard_coordinator.asgi.sessions.caching import Headers
from shard_coordinator.asgi.sessions.routing_cookie import RoutingCookie
from shard_coordinator.asgi.sessions.sticky import Sticky

# Clients return ids to later versions, so this format cannot change. A cookie may be in quotes.
_TAGGED: Final = re.compile(rb'(?P<quote>"?)w(?P<tag>[0-9a-f]{16})~(?P<id>.*)', re.DOTALL)
_TAGS_MAX: Final = 4  # of ids, and of routing cookies; one name can have several paths or domains
_COOKIE_BYTES_MAX: Final = 4096  # browsers ignore a cookie whose name and value are longer


def tag_of(address: str) -> str:
    """Return what names a worker in ids. It hides the address, and differs for each process."""
    return hashlib.sha256(address.encode()).hexdigest()[:16]


class SessionReader:
    """Finds the sessions in the requests of one service."""

    def __init__(self, sticky: Sticky, namespace: str) -> None:
        self.header: Final = (sticky.header or "").lower().encode()
        self.cookie: Final = (sticky.cookie or "").encode()
        self.routing: Final = RoutingCookie(self.cookie, sticky, namespace)

    def take_session(self, scope: Scope) -> SessionId:
        """Return the request's session, and remove tags and routing cookies from its headers."""
        session = SessionId(self)
        scope["headers"] = session.read(scope)
        return session


class SessionId:
    """The session id of one request."""

    def __init__(self, reader: SessionReader) -> None:
        self.tags: Final[list[str]] = []
        """The workers that the client named, in the order in which to try them."""
        self.value = b""
        """What tells this client from others, or nothing for a new one."""
        self.worker: str | None = None
        """The tag of the worker that serves the request."""
        self._header: Final = reader.header
        self._cookie: Final = reader.cookie
        self._routing: Final = reader.routing
        self._routing_values: Final[dict[str, bytes]] = {}  # that the client sent, by tag
        self._own_tags: Final[set[str]] = set()  # in the cookies that only this service sets
        self._scope: Scope = {}

    def __repr__(self) -> str:
        return f"<session of {self.tags}>"  # for logs, which must not have the id

    def read(self, scope: Scope) -> Headers:
        """Record the request's ids, and return its headers as the application should see them."""
        plain: Headers = []
        routing: Headers = []
        for name, value in scope["headers"]:
            if self._header and name == self._header:
                plain.append((name, self._read_id(value)))
            elif self._cookie and name == b"cookie":
                if cookies := self._read_cookies(value, routing):
                    plain.append((name, cookies))
            else:
                plain.append((name, value))
        self._read_routing_cookies(routing)
        self._scope = {**scope, "headers": plain}  # a copy, as the application may change it
        return plain

    def _read_cookies(self, header: bytes, routing: Headers) -> bytes:
        """Move the routing cookies to `routing`, and return the others."""
        kept = []
        for part in header.split(b";"):
            padded_name, equals, value = part.partition(b"=")
            name = padded_name.strip()
            if name == self._cookie:
                kept.append(padded_name + equals + self._read_id(value))
            elif name in self._routing.names:
                routing.append((name, value.strip()))
            elif not self._routing.is_of_any_service(name):
                kept.append(part)
        return b";".join(kept).strip()

    def _read_id(self, value: bytes) -> bytes:
        tag, plain = _split_tag(value)
        if tag is not None and len(self.tags) < _TAGS_MAX:
            self.tags.append(tag)
        if not self.value:
            self.value = plain
        return plain

    def _read_routing_cookies(self, cookies: Headers) -> None:
        cookies.sort(key=lambda cookie: self._routing.names.index(cookie[0]))
        for name, value in cookies[:_TAGS_MAX]:
            tag, plain = _split_tag(value)
            if tag is None:
                continue
            self._routing_values.setdefault(tag, value)
            if name in self._routing.own_names:
                self._own_tags.add(tag)
            if tag not in self.tags:
                self.tags.append(tag)
            if not self.value:
                self.value = plain

    def tagging(self, send: Send) -> Send:
        """Return a `send` that adds the tag of `worker` to the ids in the response."""

        async def send_tagged(message: Message) -> None:
            if self.worker is not None and message["type"] in HAVE_HEADERS:
                message = self._tagged(message, self.worker)
            await send(message)

        return send_tagged

    def _tagged(self, message: Message, tag: str) -> Message:
        headers: Headers = []
        for name, value in message.get("headers") or ():
            sent = value
            if name.lower() == self._header:
                sent = _add_tag(value, tag)
            elif self._cookie and name.lower() == b"set-cookie":
                sent = self._tagged_cookie(value, tag)
            headers.append((name, sent))
        if self._cookie and (self._routing.has_lifetime or tag not in self._own_tags):
            headers = self._with_routing_cookie(headers, message.get("status", 101), tag)
        return {**message, "headers": headers}

    def _tagged_cookie(self, set_cookie: bytes, tag: str) -> bytes:
        name, equals, rest = set_cookie.partition(b"=")
        if name.strip() != self._cookie:
            return set_cookie
        tagged = _add_tag(rest.lstrip(), tag)
        fits = len(self._cookie + tagged.partition(b";")[0]) <= _COOKIE_BYTES_MAX
        return name + equals + tagged if fits else set_cookie

    def _with_routing_cookie(self, headers: Headers, status: int, tag: str) -> Headers:
        """Add the cookie, unless it could replace one that names another worker."""
        request = caching.fields_of(self._scope["headers"])
        if not self.tags and self._routing.may_be_withheld(self._scope, request):
            return headers
        if caching.is_cacheable_request(self._scope):
            # A cache may have removed the request's cookies, and may store those of the response.
            if caching.is_shared(request, status, caching.fields_of(headers), time.time()):
                return headers
            headers = caching.made_private(headers)
        value = self._routing_values.get(tag) or _add_tag(secrets.token_hex(4).encode(), tag)
        return headers + self._routing.headers(value, self._scope, request)


def _split_tag(value: bytes) -> tuple[str | None, bytes]:
    """Return a value's tag if it has one, and the value without it."""
    found = _TAGGED.fullmatch(value)
    if found is None:
        return None, value
    return found["tag"].decode(), found["quote"] + found["id"]


def _add_tag(value: bytes, tag: str) -> bytes:
    if value.partition(b";")[0].strip() in {b"", b'""'}:  # the application deletes its id
        return value
    quote = b'"' if value.startswith(b'"') else b""
    return b"%sw%s~%s" % (quote, tag.encode(), value.removeprefix(quote))
