"""Resolves host names in the kit's own threads, and remembers the last addresses of each.

asyncio resolves in the loop's default thread pool, which the application may keep full.
"""

import asyncio
import contextlib
import ipaddress
import math
import socket
import threading
import time
from concurrent.futures import Future
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from shard_coordinator._support.forks import register_after_fork

FRESH_S: Final = 1.0  # connections that are opened together share a lookup
REFRESH_WAIT_S: Final = 0.1  # how long a lookup may delay the use of known addresses
_HOSTS_MAX: Final = 4096


class Address(NamedTuple):
    """One IP address of a host."""

    family: socket.AddressFamily
    ip: str


class HostName:
    """The addresses of one host. All threads and event loops of the process can share it.

    A lookup's result is used without a further lookup for `fresh_s`.
    """

    def __init__(self, host: str, fresh_s: float) -> None:
        self.host: Final = host
        self._fresh_s: Final = fresh_s
        self._addresses: list[Address] = []
        self._is_literal = False
        with contextlib.suppress(ValueError):
            family = socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6
            self._addresses, self._is_literal = [Address(family, host)], True
        self._forget_lookup()
        register_after_fork(self, HostName._forget_lookup)  # a child does not inherit the thread

    def _forget_lookup(self) -> None:
        self._lookup: Future[None] = Future()
        self._lookup.set_result(None)
        self._began_at = -math.inf
        self.error: Exception | None = None  # of the last lookup that has failed

    @property
    def ips(self) -> list[str]:
        """The last known addresses."""
        return [address.ip for address in self._addresses]

    @property
    def is_pending(self) -> bool:
        """Whether a connection must wait for DNS: no address is known, and a lookup is running."""
        return not self._addresses and not self._lookup.done()

    def explain_timeout(self, otherwise: str) -> str:
        """Say why there was no connection in time."""
        return f"the DNS lookup of {self.host} got no response" if self.is_pending else otherwise

    async def resolve(self) -> list[Address]:
        """Return the addresses, or the last known ones if DNS is slow or down. Raises OSError."""
        self.refresh()
        wait_s = self._began_at + REFRESH_WAIT_S - time.monotonic()
        if not self._addresses:
            await _end_of(self._lookup)
        elif wait_s > 0.0 and not self._lookup.done():
            await asyncio.wait([_end_of(self._lookup)], timeout=wait_s)
        if not self._addresses:
            cause = getattr(self.error, "strerror", None) or self.error
            what = f"the DNS lookup of {self.host} failed: {cause}"
            raise socket.gaierror(socket.EAI_FAIL, what)
        return self._addresses

    def refresh(self) -> None:
        """Start a lookup, unless one is running or the addresses are fresh."""
        now = time.monotonic()
        is_fresh = bool(self._addresses) and now < self._began_at + self._fresh_s
        if self._is_literal or is_fresh or not self._lookup.done():
            return
        lookup: Future[None] = Future()
        self._lookup, self._began_at = lookup, now
        try:
            # A daemon thread, because a lookup that hangs must not delay the exit.
            threading.Thread(
                target=self._look_up, args=[lookup], name="shard-resolver", daemon=True
            ).start()
        except RuntimeError as error:  # the process is at its limit of threads
            self.error = error
            lookup.set_result(None)

    def _look_up(self, lookup: Future[None]) -> None:
        try:
            entries = socket.getaddrinfo(self.host, 0, type=socket.SOCK_STREAM)
            self._addresses = [Address(entry[0], ip_of(entry[4])) for entry in entries]
        except (OSError, ValueError) as error:  # the latter if the name cannot be encoded
            self.error = error
        finally:
            lookup.set_result(None)


def _end_of(lookup: Future[None]) -> asyncio.Future[None]:
    """Like `asyncio.wrap_future`, which does not wake the loop under gevent."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def finish() -> None:
        if not ended.done():
            ended.set_result(None)

    def wake(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has been closed
            loop.call_soon_threadsafe(finish)

    lookup.add_done_callback(wake)
    return ended


def ip_of(socket_address: tuple[object, ...]) -> str:
    """Return the IP address in the form of `Address.ip`."""
    match socket_address:
        case (ip, _, _, interface) if interface:  # a link-local IPv6 address
            return f"{ip}%{interface}"
        case _:
            return str(socket_address[0])


@lru_cache(_HOSTS_MAX)
def host_name(host: str) -> HostName:
    """Return the process's entry for a host name or an IP address."""
    return HostName(host, FRESH_S)


def host_name_of(url: str) -> HostName:
    """Return the entry for the host of a valid URL."""
    return host_name(urlsplit(url).hostname or "")
