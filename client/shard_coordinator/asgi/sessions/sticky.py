"""`Sticky`, and the session ids that name their worker."""

import hashlib
import re
import secrets
import time
from dataclasses import dataclass
from typing import Final

from shard_coordinator.asgi.messages import Message, Scope, Send
from shard_coordinator.asgi.sessions import caching
from shard_coordinator.asgi.sessions.caching import Headers
from shard_coordinator.asgi.sessions.routing_cookie import CookieAttributes, RoutingCookie

_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
# Clients return ids to later versions, so this format cannot change. A cookie may be in quotes.
_TAGGED: Final = re.compile(rb'("?)w([0-9a-f]{16})~(.*)', re.DOTALL)
_HAS_HEADERS: Final = {"http.response.start", "websocket.accept", "websocket.http.response.start"}
_TAGS_MAX: Final = 4  # of ids, and of routing cookies; one name can have several paths or domains
_COOKIE_BYTES_MAX: Final = 4096  # browsers ignore a cookie whose name and value are longer


@dataclass(frozen=True, slots=True, kw_only=True)
class Sticky(CookieAttributes):
    """A `key` that sends each session to the worker process in which it began.

    Clients get the application's id with a prefix that names the worker. The application never
    sees the prefix. Sessions are not shards: they never move, and they end with their worker.

    Args:
        cookie: The cookie that holds the id. The middleware also sets a routing cookie,
            `NAME-worker`, for requests without an id. The options after `header` apply to that.
        header: The header in which the application returns the id and clients send it.
        path: The paths to which browsers send the routing cookie.
        domain: Shares it with this domain's hosts. By default, only its own host gets it.
        max_age_s: Keeps it for this long after the last response, instead of until the browser
            closes.
        secure: Limits it to HTTPS. By default, it is if the request that gets it used HTTPS.
        same_site: "lax", "strict" or "none". Defaults to "none" if it is secure, otherwise "lax".
        partitioned: Whether to add a `Partitioned` copy, which works in other sites' pages even if
            third-party cookies are blocked. `secure=False`, "lax" and "strict" also turn it off.

    """

    cookie: str | None = None
    header: str | None = None

    def __post_init__(self) -> None:
        if (self.cookie is None) == (self.header is None):
            raise TypeError("Sticky needs either `cookie` or `header`")
        name = self.header if self.cookie is None else self.cookie
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(f"Sticky needs a name such as 'session-id', got {name!r}")
        self._check_attributes(self.cookie)


def tag_of(address: str) -> str:
    """Return what names a worker in ids. It hides the address, and differs for each process."""
    return hashlib.sha256(address.encode()).hexdigest()[:16]


class SessionId:
    """The session id of one request. Creating it removes the tags from the request's headers."""

    def __init__(self, sticky: Sticky, scope: Scope) -> None:
        self.tags: Final[list[str]] = []
        """The workers that the client named, in the order in which to try them."""
        self.value = b""
        """What tells this client from others, or nothing for a new one."""
        self.worker: str | None = None
        """The tag of the worker that serves the request."""
        self._header: Final = (sticky.header or "").lower().encode()
        self._cookie: Final = (sticky.cookie or "").encode()
        self._routing: Final = RoutingCookie(self._cookie, sticky)
        self._routing_values: Final[dict[str, bytes]] = {}  # that the client sent, by tag
        self._renews: Final = sticky.max_age_s is not None
        scope["headers"] = self._read(scope["headers"])
        self._scope: Final = {**scope}  # the application may change it

    def __repr__(self) -> str:
        return f"<session of {self.tags}>"  # for logs, which must not have the id

    def _read(self, headers: Headers) -> Headers:
        plain: Headers = []
        routing: Headers = []
        for name, value in headers:
            if self._header and name == self._header:
                plain.append((name, self._untag(value)))
            elif self._cookie and name == b"cookie":
                if cookies := self._read_cookies(value, routing):
                    plain.append((name, cookies))
            else:
                plain.append((name, value))
        # The partitioned copy comes last, because a browser's tabs and frames do not all share it.
        for _, value in sorted(routing, key=lambda cookie: cookie[0])[:_TAGS_MAX]:
            if found := _TAGGED.fullmatch(value):
                self._routing_values[found[2].decode()] = value
                self.value = self.value or found[1] + found[3]
        self.tags.extend(tag for tag in self._routing_values if tag not in self.tags)
        return plain

    def _read_cookies(self, header: bytes, routing: Headers) -> bytes:
        kept = []
        for part in header.split(b";"):
            name, equals, value = part.partition(b"=")
            if name.strip() in self._routing.names:
                routing.append((name.strip(), value.strip()))
            elif name.strip() == self._cookie:
                kept.append(name + equals + self._untag(value))
            else:
                kept.append(part)
        return b";".join(kept).strip()

    def _untag(self, value: bytes) -> bytes:
        if found := _TAGGED.fullmatch(value):
            if len(self.tags) < _TAGS_MAX:
                self.tags.append(found[2].decode())
            value = found[1] + found[3]
        self.value = self.value or value
        return value

    def tagging(self, send: Send) -> Send:
        """Return a `send` that adds the tag of `worker` to the ids in the response."""

        async def send_tagged(message: Message) -> None:
            if self.worker is not None and message["type"] in _HAS_HEADERS:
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
        if self._cookie and (self._renews or tag not in self._routing_values):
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


def _add_tag(value: bytes, tag: str) -> bytes:
    if value.partition(b";")[0].strip() in {b"", b'""'}:  # the application deletes its id
        return value
    quote = b'"' if value.startswith(b'"') else b""
    return b"%sw%s~%s" % (quote, tag.encode(), value.removeprefix(quote))
