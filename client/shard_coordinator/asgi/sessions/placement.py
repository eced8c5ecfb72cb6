"""Chooses the worker of a `Sticky` session, and serves the sessions of this one.

An id's prefix is a digest of its worker's address, which contains the fingerprint of its key, so a
replacement with the same name does not match. The digest is only looked up in the routing table, so
a client cannot name any other address. A worker counts as gone only if a fresh, whole table lacks
it. A failed link is not enough, because clients discard a session that is called unknown.
"""

import asyncio
import contextlib
import enum
import hashlib
import math
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Protocol

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator._support.tasks import cancel_tasks
from shard_coordinator.asgi.link.peers import PeerClient
from shard_coordinator.asgi.serving.open_requests import OpenRequests
from shard_coordinator.asgi.sessions.ids import SessionId, tag_of
from shard_coordinator.link.control import Control
from shard_coordinator.routing.router import Router

Forward = Callable[[str, str], Awaitable[None]]
"""Forwards the request, given the worker's address and the key for the link."""

_SURVEY_EVERY_S: Final = 1.0
_SURVEY_TIMEOUT_S: Final = 0.5
_SURVEYED_MAX: Final = 8  # a random sample keeps the cost independent of the fleet's size
_CPU_HALF_LIFE_S: Final = 2.0
_BEGUN_HALF_LIFE_S: Final = 60.0  # the end of a session is not visible, so its weight fades
_SPARE_CPU_MIN: Final = 0.02


class Destination(enum.Enum):
    """Where a request went."""

    FORWARDED = enum.auto()  # another worker has served it
    HERE = enum.auto()  # the caller must now serve it


@dataclass(slots=True)
class Load:
    """How busy a worker is."""

    sessions: float = 0.0  # open requests, and sessions that began recently
    cpu: float = 0.0  # in cores

    @property
    def cost(self) -> float:
        """The cost of one more session. It rises steeply as the event loop fills its core."""
        return (self.sessions + 1) / max(1 - self.cpu, _SPARE_CPU_MIN) ** 2


class Member(Protocol):
    """What `Sessions` needs of its worker."""

    @property
    def name(self) -> str:
        """The executor name."""

    @property
    def is_leaving(self) -> bool:
        """Whether the worker has begun to exit."""


class Sessions:
    """One worker's part in the sessions of its namespace."""

    def __init__(
        self, worker: Member, router: Router, peers: PeerClient, requests: OpenRequests
    ) -> None:
        self.address = ""
        """This worker's, while it serves sessions."""
        self.requests: Final = requests
        self._worker: Final = worker
        self._router: Final = router
        self._peers: Final = peers
        self._own: Final = Load()
        self._sampled = lease_now_s(), time.process_time()
        self._loads: dict[str, Load] = {}  # of other workers, by address
        self._survey: asyncio.Task[None] | None = None
        self._surveyed_at = -math.inf
        self._addresses: dict[str, str] = {}  # by tag
        self._addresses_at: object = None

    async def close(self) -> None:
        """Stop asking other workers for their loads."""
        await cancel_tasks([self._survey] if self._survey else [])

    def sample(self) -> None:
        """Update this worker's load. Call this periodically."""
        before, now = self._sampled, (lease_now_s(), time.process_time())
        if (passed_s := now[0] - before[0]) > 0:
            self._sampled, cpu = now, (now[1] - before[1]) / passed_s
            self._own.cpu = cpu + (self._own.cpu - cpu) * 0.5 ** (passed_s / _CPU_HALF_LIFE_S)
            self._own.sessions *= 0.5 ** (passed_s / _BEGUN_HALF_LIFE_S)

    @property
    def load(self) -> Load:
        """The load of this worker."""
        return Load(self._own.sessions + len(self.requests), self._own.cpu)

    def admit(self, kind: Control) -> bool:
        """Return whether this worker takes a request of this kind, and count a new session."""
        if kind == Control.EXISTING_SESSION:
            return bool(self.address)
        is_admitted = self._takes_new_sessions
        if is_admitted and kind == Control.NEW_SESSION:
            self._own.sessions += 1
        return is_admitted

    @property
    def is_listed(self) -> bool:
        """Whether the routing table has this worker, so that others can find its sessions."""
        row = self._router.executors().get(self._worker.name)
        return row is not None and row.address == self.address

    @property
    def _takes_new_sessions(self) -> bool:
        is_staying = self.is_listed and not self._worker.is_leaving
        return is_staying and self._router.executors()[self._worker.name].status == "active"

    async def deliver(self, session: SessionId, forward: Forward) -> Destination:
        """Forward the request, unless it is to run here. Raises `Unavailable`."""
        if not self._router.is_ready:
            raise errors.Unreachable("this worker has no routing table")
        address = self.find(session)
        if session.tags and address is None:
            await self._router.refresh()  # the worker may have just joined
            address = self.find(session)
        while address is not None:  # the client may have named several workers
            with contextlib.suppress(errors.Misdirected):
                return await self._send(session, address, Control.EXISTING_SESSION, forward)
            # Only the coordinator can tell a worker that is gone from one that is slow.
            await self._router.refresh()
            failed, address = address, self.find(session)
            if address == failed:
                raise errors.Unassigned("the session's worker does not respond")
        return await self._begin(session, forward)

    async def _begin(self, session: SessionId, forward: Forward) -> Destination:
        for address in await self._candidates(session.value):
            if address in self._loads:
                self._loads[address].sessions += 1
            try:
                return await self._send(session, address, Control.NEW_SESSION, forward)
            except errors.Misdirected:
                self._loads.pop(address, None)
        raise errors.Unassigned("no worker takes new sessions")

    async def _send(
        self, session: SessionId, address: str, kind: Control, forward: Forward
    ) -> Destination:
        if address == self.address:
            if not self.admit(kind):
                raise errors.Misdirected("this worker takes no new sessions")
            session.worker = tag_of(address)
            return Destination.HERE
        session.worker = tag_of(address)
        try:
            await forward(address, kind)
        except errors.Misdirected:
            session.worker = None
            raise
        return Destination.FORWARDED

    def find(self, session: SessionId) -> str | None:
        """Return the address of the session's worker. It never comes from the client."""
        rows = self._router.executors().values()
        version = self._router.cursor, len(rows)  # a snapshot can drop rows at the same cursor
        if self._addresses_at != version:
            self._addresses = {tag_of(row.address): row.address for row in rows}
            self._addresses_at = version
        for tag in session.tags:
            if self.address and tag == tag_of(self.address):
                return self.address
            if tag in self._addresses:
                return self._addresses[tag]
        return None

    def _active(self) -> list[str]:
        return [row.address for row in self._router.executors().values() if row.status == "active"]

    async def _candidates(self, value: bytes) -> list[str]:
        """Return the workers for a new session, best first."""
        if value:  # all requests with one unknown id must meet, in case the application adopts it
            return sorted(
                self._active(), key=lambda one: hashlib.sha256(one.encode() + value).digest()
            )
        age_s = lease_now_s() - self._surveyed_at
        if self._survey is None or (self._survey.done() and age_s >= _SURVEY_EVERY_S):
            self._survey = asyncio.create_task(self._ask_for_loads())
        if age_s >= 2 * _SURVEY_EVERY_S:  # under steady traffic, no request waits for it
            await asyncio.wait({self._survey})
        loads = {**self._loads, self.address: self.load}
        # Those that were not asked, or did not respond, come last.
        return sorted(self._active(), key=lambda one: loads[one].cost if one in loads else math.inf)

    async def _ask_for_loads(self) -> None:
        others = [address for address in self._active() if address != self.address]
        asked = random.sample(others, min(len(others), _SURVEYED_MAX))
        loads = await asyncio.gather(*map(self._ask_for_load, asked))
        self._loads = {address: load for address, load in zip(asked, loads, strict=True) if load}
        self._surveyed_at = lease_now_s()
        if None in loads:
            self._router.refresh()  # drops the workers that have left

    async def _ask_for_load(self, address: str) -> Load | None:
        load = await self._peers.ask(address, self._worker.name, Control.LOAD, _SURVEY_TIMEOUT_S)
        return None if load is None else Load(load["sessions"], load["cpu"])
