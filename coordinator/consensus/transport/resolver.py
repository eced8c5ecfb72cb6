"""Resolve a peer's host name without letting slow DNS delay or prevent a connection."""

import asyncio
import ipaddress
import socket
from typing import Final

REFRESH_WAIT_S: Final = 0.1
"""How long to wait for a lookup when an earlier result can be tried instead."""
FIRST_WAIT_S: Final = 5.0
"""How long to wait otherwise. The lookup continues, and a later attempt uses its result."""


class Resolver:
    """The IP addresses of one host. Runs one lookup at a time, because each occupies a thread."""

    def __init__(self, host: str) -> None:
        self.host = host
        self._addresses: list[str] = []
        self._error = "the lookup timed out"
        self._lookup: asyncio.Task[None] | None = None

    async def resolve(self) -> list[str]:
        """Return the addresses, or the last known ones if DNS is slow or down. Raises OSError."""
        if _is_ip_address(self.host):
            return [self.host]
        timeout_s = REFRESH_WAIT_S if self._addresses else FIRST_WAIT_S
        await asyncio.wait([self._running_lookup()], timeout=timeout_s)
        if not self._addresses:
            raise OSError(f"cannot resolve {self.host}: {self._error}")
        return self._addresses

    def refresh(self) -> None:
        """Update the last known addresses in the background."""
        if not _is_ip_address(self.host):
            self._running_lookup()

    def _running_lookup(self) -> asyncio.Task[None]:
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.create_task(self._look_up(), name=f"resolve {self.host}")
        return self._lookup

    async def _look_up(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(self.host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._error = str(error)
        else:
            self._addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))

    def close(self) -> None:
        """Abandon a running lookup."""
        if self._lookup is not None:
            self._lookup.cancel()


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
