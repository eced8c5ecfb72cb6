"""Finds the certificates that are about to expire."""

import contextlib
import ssl
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from shard_coordinator.network.tls_contexts import StandardContext

WARN_BEFORE_S: Final = 7 * 86_400.0
WARN_EVERY_S: Final = 86_400.0
"""A certificate's expiry is logged daily, starting a week before."""


class Expiry(NamedTuple):
    """When a certificate ends, in Unix time."""

    what: str
    at_s: float


def read_ca_expiries(*paths: str) -> list[Expiry]:
    """Return the expiries of the root and intermediate CAs in these PEM files."""
    expiries = []
    for path in filter(None, paths):
        context = StandardContext(ssl.PROTOCOL_TLS_CLIENT)
        with contextlib.suppress(OSError):  # the file is being replaced, and will be read again
            context.load_verify_locations(path)
        for certificate in context.get_ca_certs():
            at_s = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
            expiries.append(Expiry(f"a CA certificate in {path}", at_s))
    return expiries


def expiry_notices(expiries: Iterable[Expiry], now_s: float) -> list[str]:
    """Name the certificates that are still valid, but end within a week."""
    return [
        f"{what} expires on {datetime.fromtimestamp(at_s, UTC):%Y-%m-%d at %H:%M} UTC; renew it"
        for what, at_s in sorted(set(expiries))
        if 0 < at_s - now_s < WARN_BEFORE_S
    ]
