"""Chooses the node for each request.

Requests that need the leader go directly to it. Reads stay with one node until it fails.
"""

import random
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

DEFAULT_PORT: Final = 7070
# How long to ignore leader hints for an unreachable node. Followers keep naming it until the next
# election (about a second).
AVOID_S: Final = 5.0
# Limit on remembered unreachable nodes. A typical cluster has three.
AVOIDED_MAX: Final = 16
# Time between probes of a leader's address that did not respond. Followers forward meanwhile.
PROBE_EVERY_S: Final = 30.0


def normalize_url(url: str) -> str:
    """Return a base URL without its trailing slash. Raises ValueError if it is invalid."""
    try:
        parts = urlsplit(url.strip())
        is_valid = parts.scheme in {"http", "https"} and parts.hostname
        _ = parts.port  # raises ValueError for an invalid port
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(f"invalid endpoint {url!r}: expected a URL like http://10.0.0.1:7070")
    if parts.query or parts.fragment or parts.username or parts.password:
        raise ValueError(f"invalid endpoint {url!r}: remove the credentials, query or fragment")
    return url.strip().rstrip("/")


def parse_endpoints(endpoints: str | Sequence[str], *, has_tls: bool = False) -> tuple[str, ...]:
    """Return the distinct base URLs in a list or a comma-separated string. Raises ValueError.

    An address without a scheme uses HTTPS if `has_tls`, and port 7070 unless it names one.
    """
    if isinstance(endpoints, str):
        endpoints = endpoints.replace(",", " ").split()
    scheme = "https" if has_tls else "http"
    urls = tuple(dict.fromkeys(_complete_url(address.strip(), scheme) for address in endpoints))
    if not urls:
        raise ValueError("at least one endpoint is needed")
    return urls


def _complete_url(address: str, scheme: str) -> str:
    if ":/" in address:
        return normalize_url(address)
    parts = urlsplit(normalize_url(f"{scheme}://{address}"))
    port = "" if parts.port is not None else f":{DEFAULT_PORT}"
    return f"{scheme}://{parts.netloc.removesuffix(':')}{port}{parts.path}"


class Endpoints:
    """A cluster's node URLs and its last known leader."""

    def __init__(self, urls: Sequence[str], rng: random.Random) -> None:
        normalized = parse_endpoints(urls)
        self._urls: Final = normalized
        # Following a plain HTTP leader hint would send a TLS client's token unencrypted.
        self._is_tls_only: Final = all(url.startswith("https://") for url in normalized)
        # A random starting node spreads clients over the cluster.
        self._index = rng.randrange(len(normalized))
        self._leader: str | None = None
        self._avoid_until: dict[str, float] = {}
        self._confirmed: str | None = None
        self._last_probe: tuple[str, float] | None = None

    @property
    def urls(self) -> tuple[str, ...]:
        """The configured URLs."""
        return self._urls

    @property
    def count(self) -> int:
        """The number of configured nodes."""
        return len(self._urls)

    @property
    def leader(self) -> str | None:
        """The URL of the last known leader."""
        return self._leader

    def pick(self, *, needs_leader: bool) -> str:
        """Return the URL for the next attempt."""
        if needs_leader and self._leader is not None:
            return self._leader
        return self._urls[self._index]

    def usable_url(self, advertised: str) -> str | None:
        """Return a node's advertised URL in normal form, or None if it is invalid or insecure."""
        try:
            url = normalize_url(advertised)
        except ValueError:
            return None
        return None if self._is_tls_only and not url.startswith("https://") else url

    def is_confirmed(self, url: str) -> bool:
        """Whether requests may go to `url`. An advertised address may be behind a firewall."""
        return url in self._urls or url == self._confirmed

    def confirm(self, url: str) -> None:
        """Allow requests to an advertised address until one fails."""
        self._confirmed, self._last_probe = url, None

    def begin_probe(self, url: str, now: float) -> bool:
        """Record the start of a probe, or return False if `url` was probed recently."""
        last = self._last_probe
        if last is not None and last[0] == url and now < last[1] + PROBE_EVERY_S:
            return False
        self._last_probe = url, now
        return True

    def observe_leader(self, url: str, now: float) -> None:
        """Record a leader hint, unless it is invalid, insecure or recently unreachable."""
        leader = self.usable_url(url)
        if leader is None or now < self._avoid_until.get(leader, now):
            return
        self._avoid_until.pop(leader, None)
        self._leader = leader

    def observe_failure(self, url: str, now: float) -> None:
        """Record a connection error or timeout."""
        if url == self._confirmed:
            self._confirmed = None
        if url == self._leader:
            self._leader = None
        if url not in self._avoid_until and len(self._avoid_until) >= AVOIDED_MAX:
            self._avoid_until.pop(next(iter(self._avoid_until)))
        self._avoid_until[url] = now + AVOID_S
        self.move_on(url)

    def observe_refusal(self, url: str) -> None:
        """Record that a node is temporarily unable to serve: leaderless, recovering or busy."""
        if url == self._leader:
            self._leader = None
        self.move_on(url)

    def move_on(self, url: str) -> None:
        """Switch reads to the next node if they currently go to `url`."""
        if url == self._urls[self._index]:
            self._index = (self._index + 1) % len(self._urls)
