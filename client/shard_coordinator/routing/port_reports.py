"""Tells the leader which executors' ports for calls this router cannot reach.

The leader has them checked, and moves the shards of an executor that nobody reaches. It must know
whether the fault is this router's own, so the router then also opens links to some other executors.
While all ports respond, nothing is sent.

It reports only ports that its calls have needed, because a firewall may rightly keep it from
another site's executors. Each other port that it misses counts against one that it reaches.
"""

import asyncio
import itertools
import logging
import math
import random
import socket
from collections.abc import Callable, Mapping
from typing import Final

from shard_coordinator import errors
from shard_coordinator.link.health import TICK_S
from shard_coordinator.network import calls
from shard_coordinator.network.connection import Connection
from shard_coordinator.routing.call_links import CallLinks
from shard_coordinator.wire.ports import PORTS_MAX, RouterReport
from shard_coordinator.wire.protocol import RoutedExecutor

_log: Final = logging.getLogger("shard_coordinator.router")

_REPEAT_S: Final = 3.0
_GAP_S: Final = 1.0  # before a report that differs from the last
_UNKNOWN_ROUTE_S: Final = 30.0  # nodes of 0.21.0 lack it, and a proxy may not allow it
_TIMEOUT_S: Final = 2.0
_OTHERS_MIN: Final = 3


class PortReports:
    """One router's reports."""

    def __init__(self, connection: Connection, namespace: str, rng: random.Random) -> None:
        self._connection: Final = connection
        self._namespace: Final = namespace
        self._rng: Final = rng
        self._id = ""
        self._last: RouterReport | None = None  # unless it was withdrawn
        self._repeat_at = -math.inf

    async def run(
        self, links: CallLinks, executors: Callable[[], Mapping[str, RoutedExecutor]]
    ) -> None:
        """Report the failures of these links, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            failing = links.health.unreachable_s()
            missed = {address for address in failing if not links.health.is_refused(address)}
            if missed.isdisjoint(links.called):
                for address in links.health.failing_since().keys() - links.called:
                    links.health.forget(address)  # or it would be tried for ever
                missed.clear()
            if not (missed or self._last):
                continue
            rows = _by_host_in_turn(executors())
            needed = missed & links.called
            unreachable = {name: address for name, address in rows.items() if address in needed}
            if unreachable:
                _open_other_links(links, rows, len(missed))
                await asyncio.sleep(TICK_S)  # most have opened by then
            if unreachable or self._last:  # an empty report withdraws the last one
                reached = [name for name, address in rows.items() if links.open_link(address)]
                del reached[max(0, len(reached) - len(missed - needed)) :]
                await self._send_if_due(unreachable, reached)
            await asyncio.sleep(_GAP_S)

    async def _send_if_due(self, unreachable: dict[str, str], reached: list[str]) -> None:
        self._id = self._id or self._rng.randbytes(8).hex()
        listed = dict(itertools.islice(unreachable.items(), PORTS_MAX))
        report = RouterReport(self._id, socket.gethostname(), listed, reached[:PORTS_MAX])
        now = asyncio.get_running_loop().time()
        if report == self._last and now < self._repeat_at:
            return
        call = calls.report_unreachable(self._namespace, report)
        try:
            await self._connection.once(call, timeout_s=_TIMEOUT_S)
        except errors.ShardCoordinatorError as error:
            _log.debug("port_report_failed namespace=%s error=%s", self._namespace, error)
            if isinstance(error, errors.Refused) and not isinstance(error, errors.RateLimited):
                await asyncio.sleep(_UNKNOWN_ROUTE_S)
        else:
            self._last, self._repeat_at = report if listed else None, now + _REPEAT_S


def _by_host_in_turn(executors: Mapping[str, RoutedExecutor]) -> dict[str, str]:
    """Return the addresses by name: each host's first executor, then each one's second, and on."""
    hosts: dict[str, list[str]] = {}
    for name in sorted(executors):
        if executors[name].call_address:
            hosts.setdefault(executors[name].host, []).append(name)
    turns = itertools.chain.from_iterable(itertools.zip_longest(*hosts.values()))
    return {name: executors[name].call_address for name in turns if name is not None}


def _open_other_links(links: CallLinks, rows: dict[str, str], missed: int) -> None:
    """Try as many others as the router misses, because the leader compares the two numbers."""
    if missed < PORTS_MAX:
        others = (
            address
            for address in rows.values()
            if not (links.health.is_failing(address) or address in links.departed)
        )
        for address in itertools.islice(others, max(_OTHERS_MIN, missed)):
            links.connect(address, "")
