"""`Sticky`, and the session ids that name their worker."""

import hashlib
import re
import secrets
from dataclasses import dataclass
from typing import Final

from shard_coordinator.asgi.messages import Message, Scope, Send

Headers = list[tuple[bytes, bytes]]

_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
# Clients return ids to later versions, so this format cannot change. A cookie may be in quotes.
_TAGGED: Final = re.compile(rb'("?)w([0-9a-f]{16})~(.*)', re.DOTALL)
_HAS_HEADERS: Final = {"http.response.start", "websocket.accept", "websocket.http.response.start"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Sticky:
    """A `key` that sends each session to the worker process in which it began.

    Clients get the application's id with a prefix that names the worker. The application never
    sees the prefix. Sessions are not shards: they never move, and they end with their worker.

    Args:
        cookie: The cookie that holds the id. While the application sets no such cookie, the
            middleware sets `NAME-worker`.
        header: The header in which the application returns the id and clients send it.

    """

    cookie: str | None = None
    header: str | None = None

    def __post_init__(self) -> None:
        if (self.cookie is None) == (self.header is None):
            raise TypeError("Sticky needs either `cookie` or `header`")
        name = self.header if self.cookie is None else self.cookie
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(f"Sticky needs a name such as 'session-id', got {name!r}")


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
        self._own_cookie: Final = self._cookie + b"-worker"
        self._has_own_cookie = False
        self._is_secure: Final = scope.get("scheme") in {"https", "wss"}
        scope["headers"] = self._read(scope["headers"])

    def __repr__(self) -> str:
        return f"<session of {self.tags}>"  # for logs, which must not have the id

    def _read(self, headers: Headers) -> Headers:
        plain: Headers = []
        own: list[bytes] = []
        for name, value in headers:
            if self._header and name == self._header:
                plain.append((name, self._untag(value)))
            elif self._cookie and name == b"cookie":
                if cookies := self._read_cookies(value, own):
                    plain.append((name, cookies))
            else:
                plain.append((name, value))
        for value in own[:1]:
            self._has_own_cookie = True
            self._untag(value)
        return plain

    def _read_cookies(self, header: bytes, own: list[bytes]) -> bytes:
        kept = []
        for part in header.split(b";"):
            name, equals, value = part.partition(b"=")
            if name.strip() == self._own_cookie:
                own.append(value)
            elif name.strip() == self._cookie:
                kept.append(name + equals + self._untag(value))
            else:
                kept.append(part)
        return b";".join(kept).strip()

    def _untag(self, value: bytes) -> bytes:
        if found := _TAGGED.fullmatch(value):
            if len(self.tags) < 2:  # each may cost a lookup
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
        sets_cookie = False
        for name, value in message.get("headers") or ():
            sent = value
            if name.lower() == self._header:
                sent = _add_tag(value, tag)
            elif self._cookie and name.lower() == b"set-cookie":
                cookie, equals, rest = value.partition(b"=")
                if cookie.strip() == self._cookie:
                    sent, sets_cookie = cookie + equals + _add_tag(rest.lstrip(), tag), True
            headers.append((name, sent))
        # A separate cookie, so that a concurrent response cannot overwrite the application's.
        if sets_cookie and self._has_own_cookie:
            headers.append(self._set_own_cookie(b"; Max-Age=0"))
        elif self._cookie and not sets_cookie and tag not in self.tags:
            headers.append(self._set_own_cookie(_add_tag(secrets.token_hex(4).encode(), tag)))
        return {**message, "headers": headers}

    def _set_own_cookie(self, value: bytes) -> tuple[bytes, bytes]:
        # It grants nothing, so other sites may send it. Browsers allow that only with `Secure`.
        is_secure = self._is_secure or self._cookie.startswith((b"__Host-", b"__Secure-"))
        same_site = b"None; Secure" if is_secure else b"Lax"
        cookie = b"%s=%s; Path=/; HttpOnly; SameSite=%s" % (self._own_cookie, value, same_site)
        return b"set-cookie", cookie


def _add_tag(value: bytes, tag: str) -> bytes:
    if value.partition(b";")[0].strip() in {b"", b'""'}:  # the application deletes its id
        return value
    quote = b'"' if value.startswith(b'"') else b""
    return b"%sw%s~%s" % (quote, tag.encode(), value.removeprefix(quote))
