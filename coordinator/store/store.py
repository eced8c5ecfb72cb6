"""Connects the core's state to Raft: proposes commands, applies entries and wakes long polls."""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Generator, Iterator
from functools import partial

from coordinator.consensus import ConsensusNode, Membership, UnknownEntry
from coordinator.core.commands import (
    AbortHandoffs,
    Applied,
    AssignShards,
    BeginRestore,
    CloseIncarnation,
    CreateNamespace,
    DeclareShards,
    DeleteNamespace,
    Entry,
    MoveMember,
    Once,
    Outcome,
    PrepareShards,
    Reason,
    RecordLoads,
    Refused,
    ResumeBalancer,
)
from coordinator.core.model.formats import DESCRIPTIONS_FORMAT
from coordinator.core.state.prepared import SLICE_SHARDS
from coordinator.core.state_machine import ClusterState
from coordinator.runtime.gc_tuning import (
    PER_CONNECTION,
    PER_EVENT,
    PER_EXECUTOR,
    PER_NAMESPACE,
    PER_SHARD,
    GcTuner,
)
from coordinator.runtime.heap import trim_heap
from coordinator.store.added_fields import limited_to
from coordinator.store.codec import (
    FORMATS,
    Formats,
    MalformedError,
    NotReadableYetError,
    UnknownFormatError,
    compress_entry,
    encode_snapshot,
    in_format,
    read_snapshot,
)
from coordinator.store.digests import Comparison
from coordinator.store.reclaimer import Reclaimer
from coordinator.store.stats import NodeStats
from coordinator.store.watches import Watches

log = logging.getLogger("coordinator.replica")

RECLAIM_INTERVAL_S = 0.005
"""Pause between slices, which limits freeing memory to a tenth of the event loop's time."""
LARGE_SHARDS = 100_000
"""A namespace above this size makes it worthwhile to compress entries and to trim the heap."""
TRIM_INTERVAL_S = 2.0
UNPREPARED_MAX = 20_000
"""Shards that one command may create, in about 40 ms. More are prepared in slices first."""
PREPARE_PAUSE_S = 0.002
"""Pause between those slices, in which a slower follower catches up."""


def digest_marker(label: str) -> Entry:
    """Return the entry at which nodes hash their state.

    Every version refuses it without a change, because no namespace has an empty name. Unlike a new
    command, it needs no new format and thus does not prevent a rollback.
    """
    return ResumeBalancer(namespace="", reason=label)


class StateMachine:
    """Adapts `ClusterState` to consensus, which handles entries and snapshots as bytes."""

    def __init__(self, formats: Formats = FORMATS) -> None:
        self.formats = formats
        self.state = ClusterState()
        self.on_cluster_id: Callable[[str], None] = lambda _cluster_id: None
        self.on_moved: Callable[[str, str, int], None] = lambda _member, _address, _revision: None
        self.on_format: Callable[[int], None] = lambda _format: None
        self.on_marker: Callable[[str], None] = lambda _round: None
        """Called at each `digest_marker`, with a name that is the same on every node."""
        self.connections: Callable[[], int] = lambda: 0
        """Counts open API connections, for the GC tuner."""
        self.reclaimer = Reclaimer()
        self.gc_tuner = GcTuner(self._count_long_lived)

    def apply(self, index: int, payload: bytes) -> Outcome:
        """Decode and apply one log entry.

        A malformed entry is refused identically on every node. An entry from a newer version raises
        UnknownEntry, which stops this node: skipping it would make the replicas diverge.
        """
        try:
            version, entry = self.formats.decode(payload)
        except MalformedError as error:
            log.warning("entry_refused index=%d why=%s", index, error)
            return Refused(Reason.INVALID, str(error))
        except UnknownFormatError as error:
            raise UnknownEntry(f"{error}: start this node with a newer version") from error
        if version > self.state.format:
            self.state.format = version
            self.on_format(version)
        if isinstance(entry, ResumeBalancer) and not entry.namespace and entry.reason:
            self.on_marker(f"{index}-{entry.reason}")
        command = entry.command if isinstance(entry, Once) else entry
        if isinstance(command, DeleteNamespace):
            previous = self.state.namespaces.get(command.namespace)
            outcome = self.state.apply(entry)
            if previous is not None and command.namespace not in self.state.namespaces:
                self.reclaimer.put([previous])
            return outcome
        previous_id = self.state.cluster_id
        outcome = self.state.apply(entry)
        if self.state.cluster_id is not None and previous_id != self.state.cluster_id:
            self.on_cluster_id(self.state.cluster_id)
        if isinstance(command, MoveMember):
            self.notify_consensus()
        return outcome

    def _count_long_lived(self) -> int:
        """Estimate the long-lived objects in use."""
        return PER_CONNECTION * self.connections() + sum(
            PER_NAMESPACE
            + PER_SHARD * (len(namespace.shards) + namespace.wakes.asleep_count)
            + PER_EXECUTOR * len(namespace.executors)
            + PER_EVENT * len(namespace.events)
            for namespace in self.state.namespaces.values()
        )

    def parts(self) -> Iterator[bytes]:
        """Encode a snapshot of the current state. Equal log indexes give equal bytes."""
        return encode_snapshot(self.state.view())

    def prepare(self, parts: Iterator[bytes]) -> Generator[None, None, Callable[[], None]]:
        """Read a snapshot in slices and return a function that installs it.

        An unreadable snapshot raises and leaves the state unchanged.
        """
        try:
            state = yield from read_snapshot(parts, self.formats.newest)
        except MalformedError:
            raise
        except UnknownFormatError as error:
            raise UnknownEntry(f"{error}: start this node with a newer version") from error
        return partial(self._replace, state)

    def _replace(self, state: ClusterState) -> None:
        previous, self.state = self.state, state
        self.reclaimer.put(previous.namespaces.values())
        if state.cluster_id is not None:
            self.on_cluster_id(state.cluster_id)
        self.notify_consensus()

    def notify_consensus(self) -> None:
        """Pass the format in use and the addresses of moved members to consensus."""
        self.on_format(self.state.format)
        for member in self.state.moved.values():
            self.on_moved(member.node, member.raft, member.revision)

    def digest(self) -> str:
        """Hash the state for comparing nodes. Blocks as long as encoding a whole snapshot."""
        hasher = hashlib.blake2s(digest_size=8)
        for part in self.parts():
            hasher.update(part)
        return hasher.hexdigest()


class ReplicatedStore:
    """The local replica of the state, with methods to change and watch it."""

    def __init__(
        self,
        machine: StateMachine,
        consensus: ConsensusNode,
        watches: Watches,
        stats: NodeStats | None = None,
    ) -> None:
        self.stats = stats or NodeStats()
        self._machine = machine
        self.consensus = consensus
        self.watches = watches
        self.comparison = Comparison()
        self._listeners: list[Callable[[], None]] = []
        self._trim_at = 0.0
        self._preparing = asyncio.Lock()
        self._is_reclaiming = False
        machine.on_cluster_id = consensus.set_cluster_id
        if machine.state.cluster_id is not None:  # restored from the journal
            consensus.set_cluster_id(machine.state.cluster_id)
        machine.on_moved = consensus.set_address
        machine.on_format = consensus.set_format
        machine.notify_consensus()
        consensus.on_applied = self._on_applied

    @property
    def state(self) -> ClusterState:
        """The applied state, for reading only. It may change at any `await`."""
        return self._machine.state

    async def digest(self) -> str:
        """Hash the current state without blocking the event loop."""
        hasher = hashlib.blake2s(digest_size=8)
        for part in self._machine.parts():
            hasher.update(part)
            await asyncio.sleep(0)
        return hasher.hexdigest()

    async def execute(self, entry: Entry, *, timeout_s: float = 5.0) -> Outcome:
        """Commit a command and return its outcome. Works only on the leader.

        After NotLeader, Overloaded or TooLarge the command was not applied. After OutcomeUnknown it
        may have been.
        """
        command = entry.command if isinstance(entry, Once) else entry
        if (
            isinstance(command, CreateNamespace | BeginRestore)
            and command.shard_count > UNPREPARED_MAX
        ):
            async with self._preparing:
                outcome = self.check(entry)
                if isinstance(outcome, Applied) and command.namespace not in self.state.namespaces:
                    await self._prepare_shards(command.shard_count, timeout_s)
                return await self._propose(entry, timeout_s)
        return await self._propose(entry, timeout_s)

    async def use_newest_format(self) -> bool:
        """Put the newest format that all members read in force. False if one is not connected."""
        if any(peer.formats is None for peer in self.consensus.status().peers):
            return False
        await self._use_format(self.consensus.format_for_all)
        return True

    async def use_base_format(self) -> None:
        """Put the format in force that every member must read."""
        await self._use_format(self._machine.formats.base)

    async def use_format_if_readable(self, number: int) -> None:
        """Put a format in force that changes what rules record, unless a member cannot read it."""
        if number <= self.consensus.format_for_all:
            await self._use_format(number)

    async def _use_format(self, number: int) -> None:
        if number > self.state.format:
            payload = self._machine.formats.encode(digest_marker(""), number)
            await self.consensus.propose(in_format(payload, number))

    async def _prepare_shards(self, count: int, timeout_s: float) -> None:
        """Have every node build a fixed namespace's shards. A retry continues where this stops."""
        while (ready := self.state.prepared.count) != count:
            command = PrepareShards(count=min(count, ready + SLICE_SHARDS))
            if isinstance(await self._propose(command, timeout_s), Refused):
                return
            await asyncio.sleep(PREPARE_PAUSE_S)

    async def _propose(self, entry: Entry, timeout_s: float = 5.0) -> Outcome:
        try:
            payload = self._encode(entry)
        except NotReadableYetError as error:
            return Refused(Reason.CONFLICT, str(error))
        started = self.stats.monotonic()
        try:
            outcome = await self.consensus.propose(payload, timeout_s=timeout_s)
        finally:
            self.stats.commits.observe(self.stats.monotonic() - started)
        if isinstance(outcome, Outcome):
            return outcome
        raise TypeError(f"unexpected result of apply: {outcome!r}")

    async def change_members(self, planned: Membership, entry: Entry) -> Outcome:
        """Commit a member list together with `entry`. Raises like `execute`, or ChangeRefused."""
        outcome: object = self.state.check(entry)
        if isinstance(outcome, Applied):
            outcome = await self.consensus.change_members(planned, self._encode(entry))
        if isinstance(outcome, Outcome):
            return outcome
        raise TypeError(f"unexpected result of apply: {outcome!r}")

    def _encode(self, entry: Entry) -> bytes:
        readable = self.consensus.format_for_all
        if isinstance(entry, AbortHandoffs | CloseIncarnation | RecordLoads):
            # What only describes them to operators must not make them wait for an upgrade.
            entry = limited_to(entry, max(readable, DESCRIPTIONS_FORMAT - 1))
        payload = self._machine.formats.encode(entry, readable)
        if isinstance(entry, AssignShards | DeclareShards) and self._is_large(entry.namespace):
            return compress_entry(payload)
        return payload

    def _is_large(self, name: str) -> bool:
        namespace = self.state.namespaces.get(name)
        return namespace is not None and len(namespace.shards) > LARGE_SHARDS

    def check(self, entry: Entry) -> Outcome:
        """Return the outcome that `execute` would have now, without changing anything."""
        try:
            self._encode(entry)
        except NotReadableYetError as error:
            return Refused(Reason.CONFLICT, str(error))
        return self.state.check(entry)

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each batch of applied entries."""
        self._listeners.append(listener)

    def _reclaim(self) -> None:
        self._machine.reclaimer.work()
        if self._machine.reclaimer:
            asyncio.get_running_loop().call_later(RECLAIM_INTERVAL_S, self._reclaim)
        else:
            self._is_reclaiming = False

    def _on_applied(self, _index: int) -> None:
        if self._machine.reclaimer and not self._is_reclaiming:
            self._is_reclaiming = True
            self._reclaim()
        if (now := self.stats.monotonic()) >= self._trim_at:
            self._trim_at = now + TRIM_INTERVAL_S
            if any(map(self._is_large, self.state.namespaces)):
                trim_heap()
        self.watches.wake(self.state)
        for listener in self._listeners:
            listener()
