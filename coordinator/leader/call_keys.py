"""Draws new call keys for the namespaces whose executors serve methods."""

import asyncio
import contextlib
import secrets
from typing import Final

from coordinator.consensus import ConsensusError
from coordinator.core.commands import Applied, Outcome, RenewCallKey
from coordinator.core.rules.call_keys import is_renewal_due
from coordinator.core.state.namespace import NamespaceState
from coordinator.store.store import ReplicatedStore


class CallKeyRenewals:
    """Commits a `RenewCallKey` when a heartbeat with a call address finds that one is due."""

    def __init__(self, store: ReplicatedStore) -> None:
        self._store: Final = store
        self._running: Final[dict[str, asyncio.Task[None]]] = {}

    async def renew_if_due(self, state: NamespaceState, at_ms: int) -> Outcome:
        """Raises like `ReplicatedStore.execute`."""
        if not is_renewal_due(state.info, at_ms):
            return Applied()
        command = RenewCallKey(namespace=state.info.name, key=secrets.token_hex(32), at_ms=at_ms)
        return await self._store.execute(command)

    def begin_if_due(self, state: NamespaceState, at_ms: int) -> None:
        """Renew in the background, because a lease must not wait for a commit."""
        name = state.info.name
        if is_renewal_due(state.info, at_ms) and name not in self._running:
            task = self._running[name] = asyncio.create_task(self._try_renewal(state, at_ms))
            task.add_done_callback(lambda _: self._running.pop(name))

    async def _try_renewal(self, state: NamespaceState, at_ms: int) -> None:
        with contextlib.suppress(ConsensusError):  # the next heartbeat tries again
            await self.renew_if_due(state, at_ms)
