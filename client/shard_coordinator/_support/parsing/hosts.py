"""Classifies host names and addresses."""

import ipaddress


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
