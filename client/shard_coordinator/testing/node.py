"""The node behind `LocalCluster`: the real API, leader and state, without Raft, disk or network.

Needs the `server` extra, so it is imported only when a cluster starts.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from typing import Any, Final, cast

from aiohttp import web

from coordinator.api.app import make_app
from coordinator.config.settings import ApiSettings, NodeSettings, Settings
from coordinator.consensus import ChangeRefused, ConsensusNode, NotLeader, Status, TransferFailed
from coordinator.core.commands import CloseWindow
from coordinator.core.state_machine import ClusterState
from coordinator.leader.loop import LeaderLoop
from coordinator.leader.service import LeaderService
from coordinator.store.codec import FORMATS
from coordinator.store.stats import NodeStats
from coordinator.store.store import ReplicatedStore, StateMachine
from coordinator.store.watches import Watches

NODE: Final = "solo"
# The initial wall-clock time. It is fixed so that event times and epochs are reproducible.
WALL_S: Final = 1_800_000_000


class LoopClock:
    """The node's monotonic and wall clocks, both driven by the event loop's time."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now: Final = now
        self._began_at: Final = now()
        self.skipped_ms = 0  # by the wall clock alone

    def monotonic(self) -> float:
        """Return the event loop's time."""
        return self._now()

    def wall_ms(self) -> int:
        """Return the simulated Unix time in milliseconds."""
        return int((WALL_S + self._now() - self._began_at) * 1000) + self.skipped_ms


class SingleNodeConsensus:
    """Replaces `ConsensusNode`. Commits entries in order, in the next event loop iteration."""

    confirmation_backlog_s = 0.0

    def __init__(self, machine: StateMachine, api_url: str) -> None:
        self.on_applied: Callable[[int], None] = lambda _index: None
        self.on_leadership: Callable[[bool, int], None] = lambda _leads, _term: None
        self.format_for_all: Final = FORMATS.newest
        self._machine: Final = machine
        self._api_url: Final = api_url
        self._term = 0
        self._leads = False
        self._index = 0
        self._cluster_id: str | None = None
        self._queue: deque[tuple[bytes, asyncio.Future[object]]] = deque()

    def lead(self) -> None:
        """Become the leader in a new term."""
        self._term += 1
        self._leads = True
        self.on_leadership(True, self._term)

    def resign(self) -> None:
        """Step down and fail all uncommitted proposals."""
        self._leads = False
        queue, self._queue = self._queue, deque()
        for _, future in queue:
            if not future.done():
                future.set_exception(NotLeader(None))
        self.on_leadership(False, self._term)

    @property
    def leader_api_url(self) -> str | None:
        """The node's URL while it is the leader."""
        return self._api_url if self._leads else None

    async def propose(self, payload: bytes, *, timeout_s: float = 5.0) -> object:
        """Commit an entry and return the state machine's result."""
        del timeout_s
        if not self._leads:
            raise NotLeader(None)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[object] = loop.create_future()
        if not self._queue:
            loop.call_soon(self._commit)
        self._queue.append((payload, future))
        return await future

    def _commit(self) -> None:
        queue, self._queue = self._queue, deque()
        for payload, future in queue:
            self._index += 1
            outcome = self._machine.apply(self._index, payload)
            if not future.done():
                future.set_result(outcome)
        if queue:
            self.on_applied(self._index)

    async def confirm_leadership(self, *, timeout_s: float = 2.0) -> int:
        """Return the term, or raise `NotLeader`."""
        del timeout_s
        await asyncio.sleep(0)
        if not self._leads:
            raise NotLeader(None)
        return self._term

    async def transfer_leadership(self, to: str | None = None) -> str:
        """Raise `TransferFailed`, because there is no other node."""
        raise TransferFailed(f"cannot transfer to {to or 'another node'}: {NODE} is the only node")

    def plan_add(self, name: str, address: str) -> None:
        """Raise `ChangeRefused`, because there is no network."""
        raise ChangeRefused(f"a test cluster cannot connect to {name} at {address}")

    def plan_remove(self, name: str) -> None:
        """Raise `ChangeRefused`, because there is no other node."""
        raise ChangeRefused(f"{NODE} is the only node, so {name} cannot leave")

    def set_cluster_id(self, cluster_id: str) -> None:
        """Record the cluster ID."""
        self._cluster_id = cluster_id

    def set_address(self, member: str, address: str, revision: int) -> None:
        """Do nothing: there are no peers."""

    def set_format(self, in_force: int) -> None:
        """Do nothing: there is only one version."""

    def status(self) -> Status:
        """Return the status of a healthy single-node cluster."""
        return Status(
            name=NODE,
            role="leader" if self._leads else "follower",
            term=self._term,
            leader=NODE if self._leads else None,
            has_quorum=self._leads,
            cluster_id=self._cluster_id,
            commit_index=self._index,
            applied_index=self._index,
            log_entries=self._index,
            log_bytes=0,
            snapshot_index=0,
            snapshot_bytes=0,
            snapshot_age_s=None,
            leader_contact_age_s=0.0,
            peers=(),
            formats=(FORMATS.oldest, FORMATS.newest),
            format_in_force=self._machine.state.format,
        )


class InProcessNode:
    """One run of the coordinator. Its state is lost when it stops."""

    def __init__(
        self, api_url: str, clock: LoopClock, rng: random.Random, generate_id: Callable[[], str]
    ) -> None:
        settings = Settings(
            node=NodeSettings(name=NODE, peers={NODE: "127.0.0.1:7071"}),
            api=ApiSettings(advertised_url=api_url),
        )
        machine = StateMachine()
        self.consensus: Final = SingleNodeConsensus(machine, api_url)
        consensus = cast("ConsensusNode", self.consensus)
        self.replica: Final = ReplicatedStore(
            machine, consensus, Watches(), NodeStats(clock.monotonic)
        )
        self._leader: Final = LeaderLoop(self.replica, clock, {}, generate_id=generate_id)
        leadership = LeaderService(self._leader, self.replica, clock)
        app = make_app(self.replica, leadership, settings, clock=clock, rng=rng)
        self._runner: Final = web.AppRunner(app, handler_cancellation=True, access_log=None)

    @property
    def state(self) -> ClusterState:
        """The committed cluster state."""
        return self.replica.state

    async def start(self) -> None:
        """Become the leader and start serving."""
        await self._runner.setup()
        self.consensus.lead()
        while self.state.cluster_id is None:  # noqa: ASYNC110 - the leader's first command
            await asyncio.sleep(0)

    async def connect(self) -> asyncio.Protocol:
        """Return the server protocol for a new connection."""
        server: Any = self._runner.server
        protocol: asyncio.Protocol = server()
        return protocol

    def follow_clock(self) -> None:
        """Let the leader see a step of the wall clock at once, if a key may be due."""
        for name, namespace in self.state.namespaces.items():
            if namespace.wakes.asleep:
                self._leader.wake(name)

    async def close_window(self, namespace: str) -> None:
        """End the claim window early. A new test namespace has no previous owners."""
        revision = self.state.namespaces[namespace].info.created_revision
        command = CloseWindow(namespace=namespace, created_revision=revision, at_ms=0)
        await self.replica.execute(command)

    async def stop(self) -> None:
        """End all long polls and stop the node."""
        self.replica.watches.close()
        await self._leader.stop()
        await self._runner.cleanup()
