"""Tells the user of an executor without `keys` why it has nothing to do."""

import asyncio
import logging
from typing import Final

from shard_coordinator import errors
from shard_coordinator._support.hints import log_hint
from shard_coordinator.executor.components import Components
from shard_coordinator.network import calls

_log: Final = logging.getLogger("shard_coordinator.executor")

DELAY_S: Final = 3.0
UNVERIFIED_DELAY_S: Final = 30.0  # longer than the waits of a new namespace
_TIMEOUT_S: Final = 2.0


async def explain_idleness(namespace: str, components: Components) -> None:
    """Log one hint if the executor gets no shard, unless it is known to be a standby."""
    connection = components.connection
    # The executor role may not read the namespace, and rejected requests raise an alert.
    may_ask = not connection.has_credentials
    await asyncio.sleep(DELAY_S if may_ask else UNVERIFIED_DELAY_S)
    if components.runner.live_count:
        return
    if may_ask:
        try:
            view = await connection.send(calls.namespace(namespace), timeout_s=_TIMEOUT_S)
        except errors.ShardCoordinatorError:
            return  # the heartbeats report that
        if view.shards:
            return
    remedy = (
        "if the namespace has none, pass `keys=[...]` (`--shard` for `shardctl run`),"
        f" or run `shardctl -n {namespace} shard declare KEY`"
    )
    log_hint(_log, "no_shards_yet namespace=%s hint=%s", namespace, remedy)
