"""Chooses the node for each request.

Requests that need the leader go directly to it. Reads stay with one node until it fails, except
that long polls leave the leader. They begin at a configured URL, and continue at the members that
the cluster advertises.
"""

import math
import random
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlsplit

from shard_coordinator._support.forks import register_after_fork
from shard_coordinator._support.parsing.hosts import is_loopback

DEFAULT_PORT: Final = 7070
LOCAL: Final = "local://"  # the node that the kit starts for this user and machine
# How long to ignore leader hints for an unreachable node. Followers keep naming it until the next
# election (about a second).
AVOID_S: Final = 5.0
# The same for a leader that keeps no further connection open. Followers forward meanwhile.
AVOID_FULL_S: Final = 30.0
# Limit on remembered unreachable nodes. A typical cluster has three.
AVOIDED_MAX: Final = 16
# Time between probes of an advertised address that did not respond. Other nodes forward meanwhile.
PROBE_EVERY_S: Final = 30.0
# The same while no configured URL responds.
URGENT_PROBE_EVERY_S: Final = 1.0
# An advertised address is probed again after this long without a response. It may have been reused.
CONFIRMED_S: Final = 30.0
# Without a leader for longer than an election, the known members may be outdated or cut off.
LEADERLESS_S: Final = 3.0
MEMBERS_MAX: Final = 16
# A spare connection carries a probe this often, which is within the pool's `KEEPALIVE_S`.
SPARE_PROBE_EVERY_S: Final = 50.0
# A spare connection is opened within so many heartbeats. After a node's restart, the whole fleet
# opens one, and that must leave the node time to catch up.
_FIRST_SPARE_SPREAD: Final = 3
_NEXT_SPARE_SPREAD: Final = 8
# Long polls leave the leader within this time. After an election, half of all clients do so.
LEAVE_LEADER_S: Final = 30.0
# They stay for this long after a node had no room for one. The fleet may need every node's limit.
_STAY_WHEN_FULL_S: Final = 3600.0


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
    return url.strip().rstrip("/?#")


def parse_endpoints(
    endpoints: str | Sequence[str], *, has_tls: bool = False, has_token: bool = False
) -> tuple[str, ...]:
    """Return the distinct base URLs in a list or a comma-separated string. Raises ValueError.

    An address without a scheme uses HTTPS if `has_tls`, and port 7070 unless it names one. It is
    refused if a token would then leave this machine unencrypted.
    """
    if isinstance(endpoints, str):
        endpoints = endpoints.replace(",", " ").split()
    scheme = "https" if has_tls else "http"
    try:
        urls = tuple(dict.fromkeys(_complete_url(address.strip(), scheme) for address in endpoints))
    except ValueError:
        if any("@" in address for address in endpoints):  # the error would show a password
            raise ValueError("invalid endpoint: remove the user, password and `@`") from None
        raise
    if has_token and not has_tls:
        for address in endpoints:
            _require_scheme_unless_local(address.strip())
    if not urls:
        raise ValueError("at least one endpoint is needed")
    if LOCAL in urls and len(urls) > 1:
        raise ValueError(f"{LOCAL} is a cluster of its own: remove it or the other endpoints")
    return urls


def _require_scheme_unless_local(address: str) -> None:
    if ":/" not in address and not is_loopback(urlsplit(f"//{address}").hostname or ""):
        rest = _complete_url(address, "http").removeprefix("http://")
        raise ValueError(f"write https://{rest}, or http://{rest} to send the token unencrypted")


def _complete_url(address: str, scheme: str) -> str:
    if address.lower() == LOCAL:
        return LOCAL
    if address.lower().startswith("local:/"):
        raise ValueError(
            f"invalid endpoint {address!r}: write {LOCAL}, and set SHARDCTL_LOCAL_DIR to choose"
            " its folder"
        )
    if ":/" in address:
        return normalize_url(address)
    parts = urlsplit(normalize_url(f"{scheme}://{address}"))
    port = "" if parts.port is not None else f":{DEFAULT_PORT}"
    return f"{scheme}://{parts.netloc.removesuffix(':')}{port}{parts.path}"


class Endpoints:
    """A cluster's configured URLs, its advertised members and its last known leader."""

    def __init__(self, urls: Sequence[str], rng: random.Random) -> None:
        normalized = parse_endpoints(urls)
        self._urls: Final = normalized
        # Following a plain HTTP leader hint would send a TLS client's token unencrypted.
        self._is_tls_only: Final = all(url.lower().startswith("https://") for url in normalized)
        self._rng: Final = rng
        self._queue = list(normalized)  # reads go to the first
        self._choose_first()
        register_after_fork(self, Endpoints._choose_first)
        self._advertised: Sequence[str] = ()
        self._members: tuple[str, ...] = ()
        self._leader: str | None = None
        self._leaderless_since: float | None = None
        self._prefers_members = True
        self._avoid_until: dict[str, float] = {}
        self._answered_at: dict[str, float] = {}
        self._probed_at: dict[str, float] = {}
        self._failed: set[str] = set()  # configured URLs, until the cluster responds there again
        self._spare_due_at: dict[str, float] = {}
        self._reached: set[str] = set()  # the members that have ever responded
        self._connected: set[str] = set()  # those of them that have not failed since
        self._leave_leader_at: float | None = None
        self._stay_until = -math.inf

    def _choose_first(self) -> None:
        """A random starting node spreads clients over the cluster."""
        start = self._rng.randrange(len(self._queue))
        self._queue = [*self._queue[start:], *self._queue[:start]]

    @property
    def urls(self) -> tuple[str, ...]:
        """The configured URLs."""
        return self._urls

    @property
    def count(self) -> int:
        """The number of configured and advertised nodes."""
        return len(self._queue)

    @property
    def members(self) -> tuple[str, ...]:
        """The URLs that the cluster last advertised."""
        return self._members

    @property
    def leader(self) -> str | None:
        """The URL of the last known leader."""
        return self._leader

    def in_read_order(self) -> list[str]:
        """Return the configured URLs, beginning with the one that reads would try first."""
        return [url for url in self._queue if url in self._urls]

    def pick(self, *, needs_leader: bool) -> str:
        """Return the URL for the next attempt."""
        if needs_leader and self._leader is not None:
            return self._leader
        return self._queue[0]

    def pick_confirmed(self) -> str:
        """Return the URL for reads: a confirmed one, or else a configured one."""
        if not self.is_confirmed(self._queue[0]):
            confirmed = [url for url in self._queue if self.is_confirmed(url)]
            self._switch(confirmed or [url for url in self._queue if url in self._urls])
        return self._queue[0]

    def usable_url(self, advertised: str) -> str | None:
        """Return a node's advertised URL in normal form, or None if it is invalid or insecure."""
        if LOCAL in self._urls:
            return LOCAL if advertised == LOCAL else None
        try:
            url = normalize_url(advertised)
        except ValueError:
            return None
        return None if self._is_tls_only and not url.lower().startswith("https://") else url

    def is_confirmed(self, url: str) -> bool:
        """Whether requests may go to `url` without a probe.

        An advertised address may be behind a firewall, and one that failed may have been reused.
        """
        is_doubted = url in self._failed and bool(self._members) and self._prefers_members
        return url in self._answered_at or (url in self._urls and not is_doubted)

    def has_answered(self, url: str) -> bool:
        """Whether `url` has responded recently, and not failed since."""
        return url in self._answered_at

    def confirm(self, url: str, now: float) -> None:
        """Record a response from the cluster at `url`, which allows requests to it."""
        self._answered_at[url] = now
        self._probed_at.pop(url, None)
        self._failed.discard(url)
        if url in self._members:
            self._reached.add(url)
            self._connected.add(url)

    def expire(self, now: float) -> None:
        """Forget old failures, responses and probes."""
        self._avoid_until = {url: at for url, at in self._avoid_until.items() if now < at}
        self._answered_at = _since(self._answered_at, now - CONFIRMED_S)
        self._probed_at = _since(self._probed_at, now - PROBE_EVERY_S)
        since = self._leaderless_since
        self._prefers_members = since is None or now < since + LEADERLESS_S

    def begin_probes(self, url: str, now: float) -> list[str]:
        """Return the addresses to probe before a request to `url`, and record that.

        If reads would go to `url`, these include the other members, in case it fails.
        """
        wanted = [url]
        if url == self._queue[0]:
            wanted += [other for other in self._queue[1:] if other not in self._avoid_until]
        recent = self._probed_at
        if not any(map(self.has_answered, self._urls)):
            recent = _since(recent, now - URGENT_PROBE_EVERY_S)
        due = [one for one in wanted if one not in recent and not self.is_confirmed(one)]
        self._probed_at.update(dict.fromkeys(due, now))
        return due

    def begin_spare_probes(self, now: float, interval_s: float) -> list[str]:
        """Return the followers whose spare connection needs a probe. Called every `interval_s`."""
        if self._leader is None:
            return []
        due, due_at = [], {}
        for url in self._members:
            if url == self._leader:
                continue
            at = self._spare_due_at.get(url)
            if at is None:
                spread = _NEXT_SPARE_SPREAD if self._spare_due_at else _FIRST_SPARE_SPREAD
                at = now + self._rng.uniform(0.0, min(spread * interval_s, SPARE_PROBE_EVERY_S))
            elif at <= now:
                at = now + (SPARE_PROBE_EVERY_S - interval_s) * self._rng.uniform(0.75, 1.0)
                due.append(url)
            due_at[url] = at
        self._spare_due_at = due_at
        return due

    def has_spare(self, url: str) -> bool:
        """Whether this client keeps a connection to `url` for heartbeats, and it seems to work."""
        return bool(self._spare_due_at) and url in self._connected

    def begin_leaving_leader(self, now: float) -> str | None:
        """Return a follower to probe, if long polls go to the leader and it is time to leave."""
        if self._queue[0] != self._leader or now < self._stay_until:
            self._leave_leader_at = None
            return None
        due_at = self._leave_leader_at
        if due_at is not None and now < due_at:
            return None
        self._leave_leader_at = now + self._rng.uniform(0.0, LEAVE_LEADER_S)
        followers = [url for url in self._members if url != self._leader]
        return self._rng.choice(followers) if followers and due_at is not None else None

    def observe_too_many_polls(self, now: float) -> None:
        """Record that a node had no room for a long poll."""
        self._stay_until = now + _STAY_WHEN_FULL_S

    def leave_leader(self, follower: str) -> None:
        """Send reads to `follower`, if they go to the leader."""
        if self._queue[0] == self._leader:
            self.read_from(follower)

    def observe_lost_spare(self, url: str) -> None:
        """Probe a member again soon, unless it has never responded, as behind a firewall."""
        self._connected.discard(url)
        if url in self._reached:
            self._spare_due_at.pop(url, None)

    def observe_members(self, advertised: Sequence[str]) -> None:
        """Replace the members with those in a response, except invalid and insecure ones."""
        if advertised == self._advertised:
            return
        self._advertised = advertised
        usable = filter(None, map(self.usable_url, advertised[:MEMBERS_MAX]))
        self._members = tuple(dict.fromkeys(usable))
        self._reached.intersection_update(self._members)
        self._connected.intersection_update(self._members)
        added = [url for url in self._members if url not in self._queue]
        self._rng.shuffle(added)
        kept = [url for url in self._queue if url in self._urls or url in self._members]
        self._queue = [*kept, *added]

    def forget_cluster(self) -> None:
        """Discard what was advertised by a cluster that no longer exists."""
        self.observe_members(())
        self._leader = None
        self._answered_at.clear()
        self._failed.clear()

    def observe_no_leader(self, now: float) -> None:
        """Record a response without a leader hint."""
        if self._leaderless_since is None:
            self._leaderless_since = now

    def observe_leader(self, url: str, now: float) -> None:
        """Record a leader hint, unless it is invalid, insecure or recently unreachable."""
        self._leaderless_since = None
        leader = self.usable_url(url)
        if leader is None or now < self._avoid_until.get(leader, now):
            return
        self._avoid_until.pop(leader, None)
        self._leader = leader

    def observe_short_timeout(self, url: str) -> None:
        """Record a timeout that was too short to prove a failure.

        This client may never wait longer, so the next request tries another node. That one may
        name `url` as the leader although this client cannot reach it, so a probe decides.
        """
        self.require_probe(url)
        self.observe_refusal(url)

    def require_probe(self, url: str) -> None:
        """Prefer other nodes to `url` until it responds to a probe."""
        self._answered_at.pop(url, None)
        if url in self._urls:
            self._failed.add(url)

    def observe_failure(self, url: str, now: float) -> None:
        """Record a connection error or timeout."""
        self.require_probe(url)
        self.observe_lost_spare(url)
        had_reads = url == self._queue[0]
        self._avoid(url, now + AVOID_S)
        if had_reads and (followers := sorted(self._connected - {self._leader})):
            self.leave_leader(self._rng.choice(followers))

    def observe_full(self, url: str, now: float) -> None:
        """Record that a node has closed the connection after a successful request."""
        if url == self._leader and len(self._members) > 1:
            self._avoid(url, now + AVOID_FULL_S)

    def _avoid(self, url: str, until: float) -> None:
        if url == self._leader:
            self._leader = None
        if url not in self._avoid_until and len(self._avoid_until) >= AVOIDED_MAX:
            self._avoid_until.pop(next(iter(self._avoid_until)))
        self._avoid_until[url] = until
        self.move_on(url)

    def observe_refusal(self, url: str) -> None:
        """Record that a node is temporarily unable to serve: leaderless, recovering or busy."""
        if url == self._leader:
            self._leader = None
        self.move_on(url)

    def move_on(self, url: str) -> None:
        """Switch reads to the next node if they currently go to `url`."""
        if url == self._queue[0] and len(self._queue) > 1:
            self._queue.append(self._queue.pop(0))
            self._switch(self._queue[:-1])

    def read_from(self, url: str) -> None:
        """Send reads to `url`, if it is still a known node."""
        if url in self._queue:
            self._switch([url])

    def _switch(self, candidates: Sequence[str]) -> None:
        """Send reads to the first candidate that has not failed recently, preferably a member."""
        working = [url for url in candidates if url not in self._avoid_until]
        members = [url for url in working if self._prefers_members and url in self._members]
        chosen = (members or working or candidates)[0]
        self._queue.remove(chosen)
        self._queue.insert(0, chosen)


def _since(times: dict[str, float], oldest: float) -> dict[str, float]:
    return {url: at for url, at in times.items() if at > oldest}
