"""Creates the shards of listed keys, with a router's token.

A lookup creates a key's shard, and keys are looked up in batches. A request for each key would open
a connection for each, and the TLS handshakes would delay the heartbeats of a cluster that is slow
already. Keys are therefore looked up singly only where batches do not work.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Final

from shard_coordinator import errors
from shard_coordinator.network import calls, proxies
from shard_coordinator.network.connection import Access
from shard_coordinator.routing.lookups import KEYS_MAX
from shard_coordinator.routing.router import LOOKUP_TIMEOUT_S, Router

_REQUESTS_MAX: Final = 8  # at a time: about as many shards as the leader places in one step
_TIMEOUT_S: Final = 2.0
# The coordinator or the heartbeats report these already, and the lookup is repeated anyway.
PASSING_ERRORS: Final = (errors.Unassigned, errors.ShardParked, errors.Unavailable, errors.TimedOut)


@dataclass
class _Remaining:
    """The keys that have no owner yet, by the reason. No key is in two fields."""

    unsent: Iterator[str]
    """Concurrent senders take their batches from this, so no key is sent twice."""
    unowned: list[str] = field(default_factory=list)
    """The cluster gave them no owner, or is unavailable."""
    not_forwarded: list[str] = field(default_factory=list)
    """A proxy did not pass a batch on."""
    refused: list[str] = field(default_factory=list)
    """Their batch failed in another way."""


async def create_shards(
    router: Router, keys: list[str], is_wanted: Callable[[str], bool]
) -> dict[str, Exception]:
    """Look up the keys that are still wanted at their turn. Return why some got no owner."""
    remaining = _Remaining(unsent=filter(is_wanted, keys))
    if len(keys) > 1:
        await asyncio.gather(*(_send_batches(router, remaining) for _ in range(_REQUESTS_MAX)))

    failures: dict[str, Exception] = {}
    # One key is asked for the cause, because a node waits longer for the owner of a single key.
    if remaining.unowned and (cause := await _look_up(router, remaining.unowned[-1])):
        failures |= dict.fromkeys(filter(is_wanted, remaining.unowned), cause)

    # One key also shows whether a proxy has lost all routes, or only does not allow batches.
    single_keys = [*remaining.refused]
    if remaining.not_forwarded:
        cause = await _look_up(router, remaining.not_forwarded[-1])
        if cause and proxies.is_proxy_error(cause):
            failures |= dict.fromkeys(filter(is_wanted, remaining.not_forwarded), cause)
        else:
            single_keys += remaining.not_forwarded

    single_keys += remaining.unsent
    return failures | await _look_up_singly(router, filter(is_wanted, single_keys))


async def _send_batches(router: Router, remaining: _Remaining) -> None:
    """Send one batch after another. An error stops all senders, because more would fail alike."""
    while not remaining.refused and (batch := list(islice(remaining.unsent, KEYS_MAX))):
        try:
            remaining.unowned.extend(await look_up_together(router, batch))
        except errors.ShardCoordinatorError as error:
            if proxies.was_not_forwarded(error):
                remaining.not_forwarded.extend([*batch, *remaining.unsent])
            elif isinstance(error, errors.Unavailable):
                remaining.unowned.extend([*batch, *remaining.unsent])
            else:
                remaining.refused.extend(batch)


async def _look_up_singly(router: Router, keys: Iterator[str]) -> dict[str, Exception]:
    """Return the errors by key."""
    failures: dict[str, Exception] = {}
    while group := list(islice(keys, KEYS_MAX)):
        results = await asyncio.gather(*(_look_up(router, key) for key in group))
        failures |= {key: error for key, error in zip(group, results, strict=True) if error}
    return failures


async def look_up_together(router: Router, keys: list[str]) -> list[str]:
    """Return the keys that have no owner yet."""
    call = replace(calls.owners(router._namespace, keys), is_optional=True)  # noqa: SLF001
    response = await router._connection.send(call, timeout_s=LOOKUP_TIMEOUT_S)  # noqa: SLF001
    owned = {owner.key for owner in response.owners}
    return [key for key in keys if key not in owned]


async def _look_up(router: Router, key: str) -> Exception | None:
    try:
        await router.lookup(key, timeout_s=_TIMEOUT_S)
    except errors.ShardCoordinatorError as error:
        return error
    return None


def describe_refusal(error: Exception) -> str:
    """Describe a router's error, with what to do about it."""
    if isinstance(error, errors.Forbidden) and not proxies.is_proxy_error(error):
        return (
            f"{error}; use a token with the worker role, or set `router_token_file` or"
            " SHARDCTL_ROUTER_TOKEN_FILE to a router's token"
        )
    if isinstance(error, errors.NotFound):
        return f"{error}; a list of keys needs an open namespace"
    if proxies.may_be_not_found(error):
        return f"{error}; if that error page replaces a node's, the list needs an open namespace"
    return str(error)


def router_access(
    access: Access, token_file: str | os.PathLike[str] | None, *, reads_environment: bool
) -> Access:
    """Return an executor's access options with the router's token, if there is one."""
    if token_file is None and reads_environment:
        token_file = os.environ.get("SHARDCTL_ROUTER_TOKEN_FILE")
    return {**access, "token": None, "token_file": token_file} if token_file else access
