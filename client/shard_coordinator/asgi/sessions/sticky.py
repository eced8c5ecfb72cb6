"""`Sticky`, the option that says where requests carry their session id."""

import re
from dataclasses import dataclass
from typing import Final

from shard_coordinator.asgi.sessions.routing_cookie import CookieAttributes

_NAME: Final = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sticky(CookieAttributes):
    """A `key` that sends each session to the worker process in which it began.

    Clients get the application's id with a prefix that names the worker. The application never
    sees the prefix. Sessions are not shards: they never move, and they end with their worker.

    The routing cookie has two names. `NAME-worker-ID`, whose ID comes from the namespace, lets
    several services share a host. `NAME-worker` is enough for a single service. The application can
    see neither, and may replace or delete its own id at any time.

    A cordoned or drained worker takes no new sessions. If no worker takes them, they get 503.

    Args:
        cookie: The cookie that holds the id. The middleware also sets routing cookies, named
            `NAME-worker...`, for requests without an id. The options after `header` apply to those.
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
