"""Parses and classifies network addresses."""

import ipaddress
import re
from typing import Final

_PORT_MAX: Final = 65_535


def split_address(address: str) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPV6]:PORT`. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"{address!r}: write an IPv6 address in brackets: [::1]:7071")
    if not colon or not host or not re.fullmatch(r"[0-9]{1,5}", port):
        raise ValueError(f"{address!r} is not HOST:PORT")
    if not 1 <= int(port) <= _PORT_MAX:
        raise ValueError(f"{address!r}: the port must be 1 to {_PORT_MAX}")
    return host, int(port)


def is_loopback(host: str) -> bool:
    """Whether a host can only be reached from this machine. Names are not resolved.

    `::ffff:127.0.0.1` does not count, although newer Pythons count it. Browsers do not, and so send
    it no `Sec-Fetch-Site`, by which a node recognises the requests of another site's page.
    """
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback if address.version == 4 else address == ipaddress.ip_address("::1")
