"""Tries the ports of other executors, when the leader wants to know whether they can be reached.

The addresses come only from the leader's responses. An attempt ends once the other executor has
shown its certificate, so it needs no ticket and sends no call.
"""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.link.call_frames import CALLS_PROTOCOLS
from shard_coordinator.link.dialer import Dialer
from shard_coordinator.link.in_process import connect_in_process, is_simulated
from shard_coordinator.link.wire import CONNECT_TIMEOUT_S

_AFTER_FAILURE_S: Final = 1.0
_AFTER_SUCCESS_S: Final = 5.0


class Witness:
    """One executor's attempts. `on_change` is called when a port begins to fail."""

    def __init__(self, on_change: Callable[[], object]) -> None:
        self._on_change: Final = on_change
        self._dialer: Final = Dialer(CALLS_PROTOCOLS)
        self._attempts: Final[dict[str, asyncio.Task[None]]] = {}
        self._failing_since: Final[dict[str, float | None]] = {}  # None after a success

    def follow(self, addresses: Collection[str]) -> None:
        """Keep trying these addresses, and no others."""
        for address in self._attempts.keys() - addresses:
            self._attempts.pop(address).cancel()
            self._failing_since.pop(address, None)
        for address in addresses:
            if address not in self._attempts:
                self._attempts[address] = asyncio.create_task(self._keep_trying(address))

    def reached(self) -> list[str]:
        """Return the addresses at which the last attempt has succeeded."""
        return [address for address, since in self._failing_since.items() if since is None]

    def unreachable_s(self) -> dict[str, float]:
        """Return the others, and for how long all attempts have failed."""
        now, results = lease_now_s(), self._failing_since.items()
        return {address: round(now - since, 2) for address, since in results if since is not None}

    async def close(self) -> None:
        """End the attempts."""
        await cancel_tasks(list(self._attempts.values()))

    async def _keep_trying(self, address: str) -> None:
        while True:
            began_at = lease_now_s()
            if await self._can_connect(address):
                self._failing_since[address] = None
                await asyncio.sleep(_AFTER_SUCCESS_S)
                continue
            if self._failing_since.get(address) is None:
                self._failing_since[address] = began_at
                self._on_change()
            await asyncio.sleep(_AFTER_FAILURE_S)

    async def _can_connect(self, address: str) -> bool:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if is_simulated(address):
                    wire = await connect_in_process(address)
                else:
                    wire = await self._dialer.connect(address)
        except OSError, ValueError:
            return False
        wire.abort()
        return True
