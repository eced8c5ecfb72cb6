"""What both workers on locks need: tasks, a local lease, the table of tenants and SIGTERM."""

import asyncio
import contextlib
import math
import signal
import time
from collections.abc import Iterable
from typing import Final

from bench.tenants.workers.app import LEASE_S, App

POLL_S: Final = 1.0
TABLE_INTERVAL_S: Final = 3.0
"""As often as the kit calls `keys`."""
LEASE_MARGIN_S: Final = 1.0


class TenantTasks:
    def __init__(self, app: App) -> None:
        self.running: dict[int, asyncio.Task[None]] = {}
        self.wakeup = asyncio.Event()
        self.is_exiting = False
        self._app = app
        self._lease_ends_at = -math.inf
        self._listed_at = -math.inf
        self._listed: frozenset[int] = frozenset()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._exit)

    def _exit(self) -> None:
        self.is_exiting = True
        self.wakeup.set()

    def renew(self, sent_at: float) -> None:
        self._lease_ends_at = sent_at + LEASE_S - LEASE_MARGIN_S

    def may_act(self) -> bool:
        return time.monotonic() < self._lease_ends_at

    def tenants(self) -> frozenset[int]:
        if time.monotonic() >= self._listed_at + TABLE_INTERVAL_S:
            self._listed_at, self._listed = time.monotonic(), frozenset(self._app.tenant_ids())
        return self._listed

    def start(self, keys: Iterable[int]) -> None:
        for key in keys:
            work = self._app.run_tenant(key, lambda: contextlib.nullcontext(self.may_act()))
            self.running[key] = asyncio.create_task(work)

    async def stop(self, keys: Iterable[int]) -> None:
        tasks = [self.running.pop(key) for key in list(keys)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def wait_for_change(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.wakeup.wait(), POLL_S)
        self.wakeup.clear()
