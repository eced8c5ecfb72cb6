"""Waits for an executor's first acknowledged heartbeat, and says why there was none."""

import asyncio

from shard_coordinator import errors
from shard_coordinator.executor.components import Components
from shard_coordinator.executor.lifecycle import Lifecycle
from shard_coordinator.executor.session.heartbeats import START_NODES
from shard_coordinator.network import proxies


async def wait_for_join(
    components: Components, lifecycle: Lifecycle, timeout_s: float, began_at: float
) -> None:
    """Return once the executor has joined. Raises its failure, a proxy's denial or `TimedOut`."""
    heartbeats = components.heartbeats
    joined = asyncio.create_task(heartbeats.joined.wait())
    failed = asyncio.create_task(lifecycle.has_failed.wait())
    left_s = began_at + timeout_s - asyncio.get_running_loop().time()
    try:
        await asyncio.wait({joined, failed}, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        joined.cancel()
        failed.cancel()
    if lifecycle.failure is not None:
        raise lifecycle.failure
    if heartbeats.joined.is_set():
        return
    error = heartbeats.last_error
    if error is not None and proxies.is_denial(error):
        raise error
    advice = ""
    if isinstance(error, errors.Unreachable):
        advice = f"; {proxies.hint_for(error) or START_NODES}"
    raise errors.TimedOut(
        f"no coordinator acknowledged a heartbeat of {components.profile.name!r} within"
        f" {timeout_s:g} s: {error or 'no response'}{advice}"
    )
