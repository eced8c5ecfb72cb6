"""Renews the keys with which routers call a namespace's executors. See `wire.call_tickets`.

Routers and executors learn of a new key at different times, so the one before it stays valid. A key
thus lasts two periods, and so does the access of a token that has been revoked.
"""

from dataclasses import replace
from typing import Final

from coordinator.core.commands import Applied, Outcome, RenewCallKey
from coordinator.core.model.types import CallKeys, Namespace
from coordinator.core.state.transaction import Transaction

RENEW_EVERY_MS: Final = 600_000


def is_renewal_due(info: Namespace, at_ms: int) -> bool:
    """Whether the newest key is too old. A clock that was set back must not extend its life."""
    return info.call_keys is None or abs(at_ms - info.call_keys.renewed_ms) >= RENEW_EVERY_MS


def renew(txn: Transaction, command: RenewCallKey) -> Outcome:
    """Add a key and drop the oldest, unless another command has just done that."""
    info = txn.base.info
    if is_renewal_due(info, command.at_ms):
        kept = () if info.call_keys is None else info.call_keys.keys[:1]
        keys = CallKeys(keys=(command.key, *kept), renewed_ms=command.at_ms)
        txn.info = replace(info, call_keys=keys)
    return Applied(resource=info.name)
