"""Simulated executors in one process that send real HTTP heartbeats and run no shards.

Heartbeats are staggered over the interval to produce a steady request rate.
"""

import asyncio
import contextlib
import random
import time
from dataclasses import dataclass
from itertools import cycle
from typing import Final

import aiohttp
import msgspec

from shard_coordinator.connection import NOT_MODIFIED
from shard_coordinator.executor.assignments import POLL_WAIT_S, PREFER
from tests.rig.nodes import Nodes

CONNECTIONS: Final = 16
REQUEST_TIMEOUT_S: Final = 30.0
QUIET_S: Final = 1.0
OK: Final = 200
CLOSED: Final = 409


class _Assignment(msgspec.Struct, frozen=True):
    key: str
    epoch: int


class _Cursor(msgspec.Struct, frozen=True):
    cursor: str


class _Assignments(msgspec.Struct, frozen=True):
    assignments: list[_Assignment]


@dataclass(slots=True)
class Member:
    """One executor."""

    name: str
    generation: int = 1
    sequence: int = 0
    shards: bytes = b"{}"
    """Its report, encoded once: this process shares its cores with the nodes."""
    acknowledged_at: float = 0.0
    """When its last acknowledged heartbeat was sent, on the machine's monotonic clock."""
    is_silent: bool = False
    notified_at: float = 0.0
    """When it last received assignments."""

    @property
    def incarnation(self) -> str:
        """The current incarnation id."""
        return f"{self.name}-{self.generation}"

    def restart(self) -> None:
        """Start a new incarnation without shards after losing the lease."""
        self.generation += 1
        self.sequence, self.shards, self.acknowledged_at = 0, b"{}", 0.0


class Executors:
    """All executors of one namespace."""

    def __init__(self, nodes: Nodes, namespace: str, count: int, interval_s: float) -> None:
        self.members = [Member(f"executor-{number:04}") for number in range(count)]
        self.refused = 0
        self._nodes = nodes
        self._namespace = namespace
        self._interval_s = interval_s
        self._leader = ""
        self._session: aiohttp.ClientSession | None = None
        self._running: list[asyncio.Task[None]] = []
        self._rng = random.Random(count)

    async def join(self) -> None:
        """Register all executors concurrently."""
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S),
        )
        self._leader = self._nodes.api[await self._nodes.leader()]
        for first in range(0, len(self.members), CONNECTIONS):
            some = self.members[first : first + CONNECTIONS]
            await asyncio.gather(*[self._beat(one) for one in some])

    def begin(self) -> None:
        """Start all heartbeats."""
        self._running = [
            asyncio.create_task(self._beats(self.members[first::CONNECTIONS]))
            for first in range(min(CONNECTIONS, len(self.members)))
        ]

    async def poll(self) -> None:
        """Start every executor's assignment long poll at any node, as the client kit does.

        The heartbeat contents do not change.
        """
        for member, node in zip(self.members, cycle(self._nodes.urls)):
            cursor = await self._poll_once(member, node, "")
            self._running.append(asyncio.create_task(self._polls(member, node, cursor)))

    async def _polls(self, member: Member, node: str, cursor: str) -> None:
        while not member.is_silent:
            cursor = await self._poll_once(member, node, cursor)

    async def _poll_once(self, member: Member, node: str, cursor: str) -> str:
        """Poll once and return the cursor. Raises if a live executor is rejected."""
        query = f"incarnation={member.incarnation}&after={cursor}&wait={POLL_WAIT_S:g}s"
        url = f"{self._url(member, node)}/assignments?{query}"
        async with self._require_session().get(url, headers={"Prefer": PREFER}) as response:
            if response.status == NOT_MODIFIED or member.is_silent:
                return cursor
            response.raise_for_status()
            member.notified_at = time.monotonic()
            return msgspec.json.decode(await response.read(), type=_Cursor).cursor

    async def all_notified(self) -> float:
        """Wait until assignment updates stop, and return the time of the last one."""
        while time.monotonic() - (last := max(one.notified_at for one in self.members)) < QUIET_S:  # noqa: ASYNC110 - no event to wait on
            await asyncio.sleep(QUIET_S / 4)
        for task in self._running:
            if task.done() and task.exception() is not None:
                raise RuntimeError(f"an executor failed: {task.exception()!r}")
        return last

    async def end(self) -> None:
        """Stop all executors."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        if self._session is not None:
            await self._session.close()

    async def assignments_of(self, member: Member) -> list[_Assignment]:
        """Fetch an executor's assignments."""
        url = f"{self._url(member)}/assignments?incarnation={member.incarnation}"
        async with self._require_session().get(url) as response:
            return msgspec.json.decode(await response.read(), type=_Assignments).assignments

    async def read_assignments(self) -> None:
        """Fetch all assignments. Later heartbeats report a load for each shard."""
        for member in self.members:
            report = {
                one.key: {"epoch": one.epoch, "load": round(self._rng.paretovariate(1.5), 3)}
                for one in await self.assignments_of(member)
            }
            member.shards = msgspec.json.encode(report)

    async def _beats(self, members: list[Member]) -> None:
        pause_s = self._interval_s / len(members)
        due = time.monotonic() + self._rng.random() * pause_s
        while True:
            for member in members:
                await asyncio.sleep(max(0.0, due - time.monotonic()))
                due += pause_s
                if not member.is_silent:
                    await self._beat(member)

    async def _beat(self, member: Member) -> None:
        """Send one heartbeat, retrying registration if it has not succeeded yet."""
        member.sequence += 1
        body = msgspec.json.encode(
            {
                "incarnation": member.incarnation,
                "sequence": member.sequence,
                "joining": member.acknowledged_at == 0.0,
                "shards": msgspec.Raw(member.shards),
            }
        )
        sent_at = time.monotonic()
        url = f"{self._url(member)}/heartbeat"
        headers = {"Content-Type": "application/json"}
        try:
            async with self._require_session().post(url, data=body, headers=headers) as response:
                if response.status == OK:
                    member.acknowledged_at = sent_at
                    return
                if response.status == CLOSED:
                    member.restart()
        except (aiohttp.ClientError, TimeoutError):
            pass
        self.refused += 1
        with contextlib.suppress(TimeoutError):
            self._leader = self._nodes.api[await self._nodes.leader()]

    def _url(self, member: Member, node: str = "") -> str:
        return f"{node or self._leader}/v1/namespaces/{self._namespace}/executors/{member.name}"

    def _require_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            raise RuntimeError("call join() first")
        return self._session
