"""Parsing of network addresses."""

import re
from typing import Final

from shard_coordinator._support.parsing.hosts import is_loopback

__all__ = ["ALL_ADDRESSES", "is_loopback", "listen_host", "split_address", "split_address_lenient"]

ALL_ADDRESSES: Final = "*"
"""The host that listens on IPv4 and IPv6. `0.0.0.0` and `::` each listen on only one of them."""


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port" or "[v6]:port" from user input. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"{address!r}: write an IPv6 address in brackets: [::1]:7071")
    if not colon or not host or not re.fullmatch(r"[0-9]{1,5}", port):
        raise ValueError(f"{address!r} is not HOST:PORT")
    if not 1 <= int(port) <= 65535:
        raise ValueError(f"{address!r}: the port must be 1 to 65535")
    return host, int(port)


def split_address_lenient(address: str) -> tuple[str, int]:
    """Like `split_address`, but also accept port 0 and IPv6 addresses without brackets."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"{address!r} is not host:port")
    return host.strip("[]"), int(port)


def listen_host(host: str) -> str | None:
    """Return the host to pass to `getaddrinfo` or `create_server`."""
    return None if host == ALL_ADDRESSES else host
