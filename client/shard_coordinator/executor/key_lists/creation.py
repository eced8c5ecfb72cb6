"""Creates the shards of listed keys, with a router's token."""

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from typing import Final

from shard_coordinator import calls, errors, proxies
from shard_coordinator.connection import Access
from shard_coordinator.lookups import KEYS_MAX
from shard_coordinator.router import LOOKUP_TIMEOUT_S, Router

_REQUESTS_MAX: Final = 8  # at a time: about as many shards as the leader places in one step
_TIMEOUT_S: Final = 2.0
# The coordinator or the heartbeats report these already, and the lookup is repeated anyway.
PASSING_ERRORS: Final = (errors.Unassigned, errors.ShardParked, errors.Unavailable, errors.TimedOut)


async def create_shards(
    router: Router, keys: list[str], is_wanted: Callable[[str], bool]
) -> dict[str, Exception]:
    """Look up the keys that are still wanted at their turn. Return why some got no owner."""
    queue = filter(is_wanted, keys)
    unowned: list[str] = []
    failed: list[str] = []
    not_forwarded: list[str] = []

    async def send_batches() -> None:
        while not failed and (batch := list(islice(queue, KEYS_MAX))):
            try:
                unowned.extend(await _look_up_together(router, batch))
            except errors.ShardCoordinatorError as error:
                if proxies.was_not_forwarded(error):
                    not_forwarded.extend([*batch, *queue])
                elif isinstance(error, errors.Unavailable):
                    # A request for each key would open a connection for each, and the TLS
                    # handshakes would delay the heartbeats of a cluster that is slow already.
                    unowned.extend([*batch, *queue])
                else:  # older nodes lack the route
                    failed.extend(batch)

    if len(keys) > 1:
        await asyncio.gather(*(send_batches() for _ in range(_REQUESTS_MAX)))
    failures: dict[str, Exception] = {}
    # The response to a batch has no errors, so one key is asked for the cause.
    if unowned and (cause := await _look_up(router, unowned[-1])):
        failures = dict.fromkeys(filter(is_wanted, unowned), cause)
    # One key also shows whether a proxy has lost all routes, or only does not allow batches.
    cause = await _look_up(router, not_forwarded[-1]) if not_forwarded else None
    if cause and proxies.is_proxy_error(cause):
        failures |= dict.fromkeys(filter(is_wanted, not_forwarded), cause)
    else:
        failed.extend(not_forwarded)
    rest = filter(is_wanted, [*failed, *queue])
    while batch := list(islice(rest, KEYS_MAX)):
        results = await asyncio.gather(*(_look_up(router, key) for key in batch))
        failures |= {key: error for key, error in zip(batch, results, strict=True) if error}
    return failures


async def _look_up_together(router: Router, keys: list[str]) -> list[str]:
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
