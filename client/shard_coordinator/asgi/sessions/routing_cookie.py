"""The attributes of the cookie that keeps a browser on one worker (RFC 6265bis).

The cookie is never deleted. A request without it may still come from a browser that has one: a CDN
may have removed it, or a form on another site may have sent the request. Responses to such requests
must not replace it.
"""

import hashlib
import re
from dataclasses import dataclass, fields
from typing import Final

from shard_coordinator.asgi.base.messages import Scope
from shard_coordinator.asgi.sessions.caching import (
    Fields,
    Headers,
    is_cacheable_request,
    is_navigation,
)

_PATH: Final = re.compile(r"/[!-:<-~]{0,1023}")
_DOMAIN: Final = re.compile(r"\.?[\w-]{1,63}(\.[\w-]{1,63})*", re.ASCII)
_COPY: Final = b"-partitioned"
_SECURE_PREFIXES: Final = (b"__host-", b"__secure-", b"__http-")


@dataclass(frozen=True, slots=True, kw_only=True)
class CookieAttributes:
    """See `Sticky` for their meanings."""

    path: str = "/"
    domain: str | None = None
    max_age_s: float | None = None
    secure: bool | None = None
    same_site: str | None = None
    partitioned: bool = True

    def _check_attributes(self, cookie: str | None) -> None:
        """Raise for attributes with which browsers would ignore the cookie."""
        if cookie is None:
            for field in fields(CookieAttributes):
                if getattr(self, field.name) != field.default:
                    raise TypeError(f"Sticky's `{field.name}` needs `cookie` instead of `header`")
            return
        age_s, domain = self.max_age_s, self.domain
        for name, is_valid, expected in (
            ("path", _matches(_PATH, self.path), "a percent-encoded path such as '/app'"),
            ("domain", domain is None or _matches(_DOMAIN, domain), "a name such as 'example.com'"),
            ("max_age_s", age_s is None or _is_lifetime(age_s), "at least 1 second, and finite"),
            ("secure", self.secure in (None, True, False), "True, False or None"),
            ("same_site", _same_site(self) in {"", "Lax", "Strict", "None"}, "lax, strict or none"),
            ("partitioned", self.partitioned in (True, False), "True or False"),
        ):
            if not is_valid:
                raise ValueError(f"Sticky's `{name}` must be {expected}: {getattr(self, name)!r}")
        if self.secure is False and _needs_secure(cookie.encode(), self):
            raise ValueError(
                "browsers need `secure` for same_site='none', and for a cookie name with a prefix"
                " such as '__Host-'; omit `secure=False`"
            )
        if cookie.lower().startswith("__host-") and (domain is not None or self.path != "/"):
            raise ValueError(f"browsers allow no `domain` or `path` for the cookie {cookie!r}")


class RoutingCookie:
    """Names a browser's worker. It is separate, so that no concurrent response overwrites an id.

    Services on one host can have the same id cookie, so each has its own `NAME-worker-SERVICE`.
    `NAME-worker` is set too, for a CDN that passes only that name. Each has a partitioned copy.
    """

    def __init__(self, id_cookie: bytes, attributes: CookieAttributes, namespace: str) -> None:
        shared = id_cookie + b"-worker"
        own = b"%s-%s" % (shared, hashlib.sha256(namespace.encode()).hexdigest()[:8].encode())
        self._bases: Final = shared, own
        self.own_names: Final = own, own + _COPY
        self.names: Final = *self.own_names, shared, shared + _COPY
        """In the order of preference. A browser's tabs and frames do not all share a copy."""
        self.has_lifetime: Final = attributes.max_age_s is not None
        self._any_name: Final = re.compile(rb"%s-[0-9a-f]{8}(%s)?" % (re.escape(shared), _COPY))
        self._attributes: Final = attributes

    def is_of_any_service(self, name: bytes) -> bool:
        """Whether a cookie's name has the form of `own_names`."""
        return self._any_name.fullmatch(name) is not None

    def headers(self, value: bytes, scope: Scope, request: Fields) -> Headers:
        """Return the response headers that set it."""
        given = self._attributes
        common = f"Path={given.path}"
        if given.domain is not None:
            common += f"; Domain={given.domain.removeprefix('.')}"
        if given.max_age_s is not None:
            common += f"; Max-Age={int(given.max_age_s)}"
        is_secure = self._is_secure(scope)
        flags = f"{common}; HttpOnly; SameSite={self._same_site(scope)}"
        if is_secure:
            flags += "; Secure"
        flags_by_suffix = {b"": flags}
        # Browsers send `Sec-Fetch-Site` only where they accept `Secure`, so it reveals TLS that
        # ends at a proxy.
        accepts_secure = is_secure or (given.secure is None and b"sec-fetch-site" in request)
        if given.partitioned and accepts_secure and _same_site(given) in {"", "None"}:
            # A copy, because some clients drop a cookie with this attribute, and because a frame
            # does not share such a cookie with the windows that it opens.
            flags_by_suffix[_COPY] = f"{common}; HttpOnly; SameSite=None; Secure; Partitioned"
        return [
            (b"set-cookie", b"%s%s=%s; %s" % (base, suffix, value, text.encode()))
            for base in self._bases
            for suffix, text in flags_by_suffix.items()
        ]

    def may_be_withheld(self, scope: Scope, request: Fields) -> bool:
        """Whether `SameSite` keeps the cookie from this request, but lets the response replace it.

        That happens when another site's link or form opens a page.
        """
        same_site = self._same_site(scope)
        if same_site == "None" or (same_site == "Lax" and is_cacheable_request(scope)):
            return False
        if b"sec-fetch-site" in request:
            is_cross_site = request[b"sec-fetch-site"] == b"cross-site"
        else:
            source = request.get(b"origin") or request.get(b"referer")
            is_cross_site = bool(source) and _host(source) != _host(request.get(b"host"))
        return is_cross_site and is_navigation(request)

    def _is_secure(self, scope: Scope) -> bool:
        if self._attributes.secure is not None:
            return self._attributes.secure
        is_https = scope.get("scheme") in {"https", "wss"}
        return is_https or _needs_secure(self.names[0], self._attributes)

    def _same_site(self, scope: Scope) -> str:
        # It grants nothing, so other sites may send it. Browsers allow that only with `Secure`.
        return _same_site(self._attributes) or ("None" if self._is_secure(scope) else "Lax")


def _same_site(attributes: CookieAttributes) -> str:
    return "" if attributes.same_site is None else str(attributes.same_site).capitalize()


def _needs_secure(name: bytes, attributes: CookieAttributes) -> bool:
    return name.lower().startswith(_SECURE_PREFIXES) or _same_site(attributes) == "None"


def _matches(pattern: re.Pattern[str], value: object) -> bool:
    return isinstance(value, str) and pattern.fullmatch(value) is not None


def _is_lifetime(value: object) -> bool:
    return isinstance(value, int | float) and 1 <= value < float("inf")


def _host(url: bytes | None) -> bytes:
    """Return the host of a URL or a Host header, without its port."""
    return re.sub(rb"^\w+://|(:\d+)?(/.*)?$", b"", url or b"")
