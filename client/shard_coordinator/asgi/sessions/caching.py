"""Which responses a shared cache may give to other clients (RFC 9111)."""

import re
from collections.abc import Mapping
from email.utils import mktime_tz, parsedate_tz
from typing import Final

from shard_coordinator.asgi.base.messages import Scope

Headers = list[tuple[bytes, bytes]]
Fields = Mapping[bytes, bytes]

_QUOTED: Final = re.compile(rb'"[^"]*"')
_FILE_TYPE: Final = re.compile(rb"(image|font|audio|video)/|text/css|\w+/(x-)?(javascript|wasm)")
_FOR_CDNS: Final = (b"cdn-cache-control", b"surrogate-control")  # these override Cache-Control


def fields_of(headers: Headers) -> Fields:
    """Return the headers by name and in lower case, with repeated ones joined."""
    fields: dict[bytes, bytes] = {}
    for name, value in headers:
        before = fields.get(name.lower())
        fields[name.lower()] = value.lower() if before is None else before + b"," + value.lower()
    return fields


def is_cacheable_request(scope: Scope) -> bool:
    """Whether caches store responses to this kind of request."""
    return scope.get("method") in {"GET", "HEAD"}


def is_shared(request: Fields, status: int, response: Fields, now: float) -> bool:
    """Whether the response to a GET is meant for all clients. `now` is the Unix time."""
    if any(_allows_sharing(_directives(response, name)) for name in _FOR_CDNS):
        return True
    directives = _directives(response)
    if _is_private(directives):
        return False
    if _allows_sharing(directives):
        return True
    if not directives.keys() & {b"max-age", b"no-cache"} and _expires_at(response) > now:
        return True
    # Without instructions, caches choose for themselves, and they choose files. A page is left
    # out, because it must bring the cookie before its scripts send concurrent requests.
    content_type = response.get(b"content-type", b"")
    if is_navigation(request) and (status == 304 or content_type.startswith(b"text/html")):
        return False
    is_file = b"last-modified" in response or _FILE_TYPE.match(content_type) is not None
    return is_file or status in {301, 304, 308, 404, 410} or status >= 500


def is_navigation(request: Fields) -> bool:
    """Whether a browser asks for a page. Unlike `Sec-Fetch-Mode`, this works over plain HTTP."""
    return request.get(b"accept", b"").startswith(b"text/html")


def made_private(headers: Headers) -> Headers:
    """Return a response's headers, changed so that no shared cache stores it."""
    if _is_private(_directives(fields_of(headers))):
        return headers
    values = [value for name, value in headers if name.lower() == b"cache-control"]
    others = [(name, value) for name, value in headers if name.lower() != b"cache-control"]
    return [*others, (b"cache-control", b", ".join([*values, b"private"]))]


def _directives(response: Fields, name: bytes = b"cache-control") -> Fields:
    # A quoted list of header names can contain commas.
    text = _QUOTED.sub(lambda quoted: quoted[0].replace(b",", b" "), response.get(name, b""))
    parts = (part.partition(b"=") for part in text.split(b","))
    return {directive.strip(): value.strip(b'" \t') for directive, _, value in parts}


def _is_private(directives: Fields) -> bool:
    # With a value, `private` applies only to the headers that it lists.
    return directives.get(b"private") == b"" or b"no-store" in directives


def _allows_sharing(directives: Fields) -> bool:
    lifetime = directives.get(b"s-maxage", directives.get(b"max-age", b""))
    has_lifetime = lifetime.lstrip(b"0").isdigit() and directives.get(b"no-cache") != b""
    return (has_lifetime or b"public" in directives) and not _is_private(directives)


def _expires_at(response: Fields) -> float:
    date = parsedate_tz(response.get(b"expires", b"").decode("latin1"))
    try:
        return mktime_tz(date) if date else 0
    except ValueError, OverflowError:  # an invalid date means that it has expired
        return 0
