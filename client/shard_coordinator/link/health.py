"""Decides which links and workers respond. No other module changes that state.

A link is *silent* when a ping has had no response for a while. New requests then wait instead of
entering it, and `repair` looks for the cause.

The repair opens a second connection. It replaces the link only if that works while the first stays
silent, because a busy worker would respond on both. A worker also keeps links to some workers of
other machines, so that a fault shows without traffic.
"""

import logging
from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.link.addresses import endpoint_of
from shard_coordinator.link.wire import Wire

_log: Final = logging.getLogger("shard_coordinator.asgi")

# Silence is counted in ticks, so that a pause of this process is not blamed on another.
TICK_S: Final = 0.25
_TICKS_UNTIL_PING: Final = 4
_TICKS_UNTIL_SILENT: Final = 10
_TICKS_UNTIL_IDLE_PING: Final = 60
_TICKS_UNTIL_CLOSED: Final = 100  # longer than the default lease
_SILENT_S: Final = _TICKS_UNTIL_SILENT * TICK_S
_NO_RESPONSE: Final = "no response on an open link"


class _Watch:
    """Pings one connection when nothing arrives on it, and in the end closes it."""

    def __init__(self, wire: Wire) -> None:
        self.wire: Final = wire
        self._reads = wire.reads
        self._responses = wire.responses
        self._idle_ticks = 0  # since anything arrived
        self._waiting_ticks = 0  # for which a response has been due

    @property
    def is_silent(self) -> bool:
        return self._waiting_ticks >= _TICKS_UNTIL_SILENT and self._responses == self.wire.responses

    @property
    def is_heard(self) -> bool:
        return self._idle_ticks <= _TICKS_UNTIL_PING

    def tick(self, *, expects_response: bool) -> None:
        if self._reads != self.wire.reads:
            self._reads = self.wire.reads
            self._idle_ticks = 0
        if self._responses != self.wire.responses:
            self._responses = self.wire.responses
            self._waiting_ticks = 0
        self._idle_ticks += 1
        if expects_response or self._waiting_ticks > 0:
            self._waiting_ticks += 1

        if self._idle_ticks >= _TICKS_UNTIL_CLOSED:
            self.wire.abort()
        elif self._waiting_ticks == _TICKS_UNTIL_PING or self._idle_ticks == _TICKS_UNTIL_IDLE_PING:
            self.wire.ping()


@dataclass(slots=True)
class _Failure:
    since: float
    reason: str
    is_refusal: bool = False  # the worker has answered, but gives this process no link
    is_logged: bool = False


class PeerHealth:
    """What one worker knows about its connections. The worker calls `tick` every `TICK_S`.

    Other workers are identified by their addresses.
    """

    def __init__(self, log: logging.Logger = _log) -> None:
        self.log: Final = log
        self._incoming: Final[dict[Wire, _Watch]] = {}
        self._outgoing: Final[dict[str, _Watch]] = {}
        self._failures: Final[dict[str, _Failure]] = {}

    async def watch_incoming(self, wire: Wire) -> None:
        """Watch a link that another worker opened, until it has ended."""
        self._incoming[wire] = _Watch(wire)
        try:
            await wire.wait_closed()
        finally:
            del self._incoming[wire]

    async def watch_outgoing(self, address: str, wire: Wire) -> None:
        """Watch the link to a worker, until it has ended."""
        self._outgoing[address] = _Watch(wire)
        try:
            await wire.wait_closed()
        finally:
            del self._outgoing[address]

    def tick(self) -> None:
        """Ping the quiet links, and record which workers respond."""
        for watch in self._incoming.values():
            watch.tick(expects_response=False)
        for address, watch in self._outgoing.items():
            link = watch.wire.link
            if link is None or not link.is_open:
                continue
            # No firewall affects a Unix socket, so an idle one needs no frequent pings.
            watch.tick(expects_response=watch.wire.tls is not None or bool(link.channels))
            if not watch.is_silent:
                self.note_response(address)
            elif address not in self._failures:
                self._failures[address] = _Failure(lease_now_s() - _SILENT_S, _NO_RESPONSE)

    def is_silent(self, address: str) -> bool:
        """Whether the link is open but has no responses, as when the other worker is busy."""
        return address in self._failures and self.silent_wire(address) is not None

    def silent_wire(self, address: str) -> Wire | None:
        """Return the connection to the worker if its link is silent."""
        watch = self._outgoing.get(address)
        return watch.wire if watch is not None and watch.is_silent else None

    def is_failing(self, address: str) -> bool:
        """Whether the worker's link is silent, or the last attempt to open one failed."""
        return address in self._failures

    def is_refused(self, address: str) -> bool:
        """Whether the worker has answered the last attempt to open a link, and refused it."""
        failure = self._failures.get(address)
        return failure is not None and failure.is_refusal

    def hears_other_machine(self) -> bool:
        """Whether a link that another machine has opened is alive. It is pinged every second."""
        return any(
            watch.is_heard and watch.wire.is_to_other_machine for watch in self._incoming.values()
        )

    def failing_since(self) -> dict[str, float]:
        """Return when each failing worker began to fail."""
        return {address: failure.since for address, failure in self._failures.items()}

    def unreachable_s(self) -> dict[str, float]:
        """Return the workers that have failed for more than a moment, and for how long."""
        now = lease_now_s()
        return {
            address: now - failure.since
            for address, failure in self._failures.items()
            if now - failure.since >= _SILENT_S
        }

    def note_response(self, address: str) -> None:
        """Record that the worker has responded."""
        failure = self._failures.pop(address, None)
        if failure is not None and failure.is_logged:
            self.log.info("peer_reachable address=%s", endpoint_of(address))

    def note_failure(
        self, address: str, since: float, reason: str, *, is_refusal: bool = False
    ) -> None:
        """Record that no link to the worker could be opened."""
        failure = self._failures.setdefault(address, _Failure(since, reason))
        failure.reason, failure.is_refusal = reason, is_refusal

    def forget(self, address: str) -> None:
        """Drop a failure that no longer matters."""
        self._failures.pop(address, None)

    def forget_all_but(self, addresses: Container[str]) -> None:
        """Drop the failures of the workers that are no longer in the routing table."""
        for address in list(self._failures):
            if address not in addresses:
                self.forget(address)

    def log_new_failures(self, names: Mapping[str, str]) -> None:
        """Warn once of each unreachable worker. `names` has the executor names by address."""
        for address, failing_s in self.unreachable_s().items():
            failure = self._failures[address]
            # A silent link may yet be replaced, which has its own log line.
            may_be_replaced = failure.reason == _NO_RESPONSE and failing_s < 2 * _SILENT_S
            if not failure.is_logged and not may_be_replaced:
                failure.is_logged = True
                self.log.warning(
                    "peer_unreachable executor=%s address=%s error=%s",
                    names[address],
                    endpoint_of(address),
                    failure.reason,
                )
