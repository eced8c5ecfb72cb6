"""The addresses on which a node listens."""

from typing import Final

ALL_ADDRESSES: Final = "*"
"""The host that listens on IPv4 and IPv6. `0.0.0.0` and `::` each listen on only one of them."""


def listen_host(host: str) -> str | None:
    """Return the host to pass to `getaddrinfo` or `create_server`."""
    return None if host == ALL_ADDRESSES else host
