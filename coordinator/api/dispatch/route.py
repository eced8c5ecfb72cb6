"""The types that describe a route and its query parameters."""

import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from aiohttp import hdrs, web

from coordinator.api.auth.permissions import Permission
from coordinator.api.dispatch.context import AppContext, RequestContext
from coordinator.api.http.encoding import JSON, MSGPACK, Decode, make_decoder
from coordinator.api.http.query import duration_error, parse_seconds

SMALL_BYTES: Final = 64 << 10
"""The default body limit."""
LIST_BYTES: Final = 1 << 20
"""The limit for bodies that list shards."""
HEARTBEAT_BYTES: Final = 16 << 20
"""The body limit for heartbeats: enough for 100,000 shards, with long keys and loads."""

Handler = Callable[[RequestContext[Any]], Awaitable[web.StreamResponse]]
_FLAGS: Final = frozenset({"true", "false"})
_VARIABLE: Final = re.compile(r"\{([a-z]+)\}")


class LeaderForwarding(Enum):
    """Whether a route's requests are forwarded to the leader: never, if possible or always."""

    NO = "no"
    """Any node responds from its own copy of the state."""
    PREFERRED = "better"
    """Forwarded if there is a leader; otherwise served without leader-only data, such as loads."""
    REQUIRED = "must"


@dataclass(frozen=True, slots=True)
class Parameter:
    """A query parameter's definition, used for both validation and documentation."""

    name: str
    description: str
    kind: str = "string"
    """string, boolean or integer."""
    choices: tuple[str, ...] = ()
    is_required: bool = False
    pattern: str = ""
    """A regular expression that the whole value must match, if set."""
    pattern_error: str = ""
    """What the error says after a value that does not match. Required with `pattern`."""
    upper: int = 0
    """The maximum of an integer. The minimum is 1."""
    may_be_empty: bool = False
    """Whether the name alone, without a value, sets the flag."""
    is_duration: bool = False
    """Whether the string is a duration, which has too many spellings for a `pattern`."""

    def error_for(self, text: str) -> str:
        """Return why a value is invalid, or an empty string if it is valid."""
        if self.may_be_empty and not text:
            return ""
        if self.kind == "boolean" and text not in _FLAGS:
            return f"{text[:40]!r} is neither true nor false"
        if self.choices and text not in self.choices:
            return f"{text[:40]!r} is not one of {', '.join(self.choices)}"
        if self.kind == "integer" and not self._is_in_range(text):
            return f"must be a number from 1 to {self.upper}"
        if self.is_duration and parse_seconds(text) is None:
            return duration_error(text)
        if self.pattern and not re.fullmatch(self.pattern, text):
            return f"{text[:200]!r} {self.pattern_error}"
        return ""

    def _is_in_range(self, text: str) -> bool:
        return text.isascii() and text.isdigit() and len(text) <= 9 and 1 <= int(text) <= self.upper


KEY_IN_QUERY: Final = Parameter(
    "shard", "The shard key, with `-` in the path. Many clients remove `.` and `..` from paths."
)
"""A parameter of every route with a shard key in its path."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """An entry of the route table, which defines the application and the OpenAPI document."""

    method: str
    path: str
    operation_id: str
    """The unique OpenAPI `operationId`. Generated clients name their methods after it, so it never
    changes."""
    handler: Handler
    audience: str
    permission: Permission
    """What the caller needs. It has no default, so that no route is left open by accident."""
    summary: str
    leader: LeaderForwarding = LeaderForwarding.NO
    parameters: tuple[Parameter, ...] = ()
    body: type | None = None
    body_is_optional: bool = False
    body_bytes_max: int = SMALL_BYTES
    response: Any = None
    statuses: tuple[int, ...] = (200,)
    reasons: tuple[str, ...] = ()
    has_msgpack: bool = False
    is_action: bool = False
    """An operator action: audited, accepts an idempotency key and rejects duplicate JSON keys."""
    content_type: str = JSON
    extra_timeout_s: float = 0.0
    """Added to the forwarding timeout of a slow route."""
    batch_delay_s: Callable[[AppContext, Mapping[str, str]], float | None] | None = None
    """Given the path variables, returns how long a fast-path request may wait to share a leadership
    confirmation with others, or None to use the ordinary path."""
    filters_namespaces: bool = False
    """Whether the handler omits namespaces outside the caller's scope. Other routes without a
    namespace in their path are denied to callers with such a scope."""

    def __post_init__(self) -> None:
        if "key" in self.variables and KEY_IN_QUERY not in self.parameters:
            object.__setattr__(self, "parameters", (*self.parameters, KEY_IN_QUERY))

    @property
    def pattern(self) -> str:
        """The path in aiohttp's syntax. A variable matches anything but a slash."""
        return _VARIABLE.sub(r"{\1:[^/]+}", self.path)

    @property
    def variables(self) -> tuple[str, ...]:
        """The names of the path's variables."""
        return tuple(_VARIABLE.findall(self.path))

    def make_decoder(self) -> Decode | None:
        """Build the decoder for the request body, if the route has one."""
        if self.body is None:
            return None
        return make_decoder(
            self.body,
            has_msgpack=self.has_msgpack,
            is_optional=self.body_is_optional,
            unique_keys=self.is_action,
        )

    def responds_in_msgpack(self, headers: Mapping[str, str]) -> bool:
        """Return whether both the route and the client support msgpack."""
        return self.has_msgpack and MSGPACK in headers.get(hdrs.ACCEPT, "")

    @property
    def methods(self) -> tuple[str, ...]:
        """The methods served. Every GET route also serves HEAD."""
        return ("GET", "HEAD") if self.method == "GET" else (self.method,)

    def matches(self, parts: list[str]) -> bool:
        """Return whether the segments of a path match this route, ignoring the method."""
        pattern = self.path.split("/")
        return len(pattern) == len(parts) and all(
            expected == actual or (expected.startswith("{") and actual != "")
            for expected, actual in zip(pattern, parts, strict=True)
        )
