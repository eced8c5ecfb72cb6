"""Proves to an executor that a caller may route in its namespace.

The nodes give the namespace's *call keys* only to those who may route there. A router derives a
*ticket* for one executor from a key and that executor's call address. The executor gets only the
*digests* of its tickets, in its heartbeat responses. If it had the keys, or if routers sent them to
it, the token of an executor would be enough to call all others.
"""

import hashlib
import hmac

from shard_coordinator._support.secret_values import Secret


def ticket_for(key: str, call_address: str) -> str:
    """Return the ticket that only the executor at this address accepts."""
    return Secret(hmac.digest(key.encode(), call_address.encode(), "sha256").hex())


def digest_of(ticket: str) -> str:
    """Return the digest by which an executor recognises a ticket. It is no secret."""
    return hashlib.sha256(ticket.encode()).hexdigest()
