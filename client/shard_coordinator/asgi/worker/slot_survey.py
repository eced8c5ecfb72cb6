"""Finds out whether the other workers have `max_concurrent_requests` too.

`request_slots.py` explains why that matters. The coordinator does not say, so each
worker is asked over its link. An address belongs to one process, so the response never changes.
"""

import asyncio
import contextlib
import logging
from typing import Final

from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.errors import Misdirected
from shard_coordinator.link.addresses import host_of
from shard_coordinator.link.channels import Kind
from shard_coordinator.link.control import Control
from shard_coordinator.routing.router import Router

_log: Final = logging.getLogger("shard_coordinator.asgi")

_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.5


class SlotSurvey:
    """What one worker knows about the slots of the others."""

    def __init__(self, router: Router, peers: PeerClient) -> None:
        self.do_all_have_slots: bool | None = None
        """None at first. A worker that has not responded yet changes nothing."""
        self._router: Final = router
        self._peers: Final = peers
        self._has_slots: dict[str, bool] = {}  # by address
        self._questions: Final[dict[str, asyncio.Task[None]]] = {}

    async def close(self) -> None:
        """Stop asking."""
        await cancel_tasks(list(self._questions.values()))

    def update(self, own_name: str) -> None:
        """Ask the new workers, and use the responses so far. Call this periodically."""
        if not self._router.is_ready:
            return
        others = {
            row.address: name
            for name, row in self._router.executors().items()
            if name != own_name and row.status != "drained"
            if row.address not in self._peers.departed
        }
        known = self._has_slots = {
            address: has for address, has in self._has_slots.items() if address in others
        }
        for address in others:
            if host_of(address) is None:  # it is no web worker
                known[address] = False
            # Failing to reach one that has crashed makes `LinkRepair` refresh the routing table.
            elif address not in known or not (known[address] or self._peers.open_link(address)):
                self._begin_question(address, own_name)
        if without := [others[address] for address, has in known.items() if not has]:
            if self.do_all_have_slots is not False:
                _log.warning(
                    "slots_not_balanced executor=%s hint=%s",
                    min(without),
                    "keys are balanced by CPU until all workers have `max_concurrent_requests`",
                )
            self.do_all_have_slots = False
        elif len(known) == len(others):
            self.do_all_have_slots = True

    def _begin_question(self, address: str, own_name: str) -> None:
        if address not in self._questions:
            task = self._questions[address] = asyncio.create_task(self._ask(address, own_name))
            task.add_done_callback(lambda _: self._questions.pop(address))

    async def _ask(self, address: str, own_name: str) -> None:
        with contextlib.suppress(Misdirected, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                link = await self._peers.link(address, own_name)
                kind, response = await link.ask(Control.HAS_SLOTS)
                if link.is_open:
                    self._has_slots[address] = kind is Kind.END and response is True
                    return
        await asyncio.sleep(_RETRY_S)
