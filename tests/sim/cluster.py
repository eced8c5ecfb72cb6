"""The cluster of the consensus simulation: nodes, clocks, disks, network and checker.

That simulation runs the Raft layer alone, in virtual time and under random faults. The checker
raises `Violation` when one of Raft's invariants is broken.

Starts, kills and pauses nodes, and defines which state survives a restart. `faults.py` decides
when. A *patch* is one of the fixes that this project applies to its Raft library, and a *journal*
is a node's log on disk. A node that starts empty is *quarantined*: it may have voted before, so it
does not vote until it has caught up and is *admitted*.
"""

from collections.abc import Callable, Mapping, Sequence

from coordinator.consensus import ConsensusConfig
from coordinator.consensus.base.membership import Membership
from coordinator.consensus.patches.base import MemberOptions, RaftPatch
from coordinator.consensus.patches.durable import DurableLog
from coordinator.consensus.patches.peers_setting import REMOVED
from coordinator.consensus.storage.disk import JournalRefused
from tests.sim.checker import ConsensusChecker, Violation
from tests.sim.disk import SimDisk
from tests.sim.network import Network
from tests.sim.node import SimNode
from tests.sim.world import World

RESTART_DELAY_S = 0.3
"""Default restart delay after a power cut."""


class SmallBatchesAndChunks(RaftPatch):
    """A test-only patch that shrinks batches and chunks, so that a short run has many."""

    def __init__(self, batch_bytes: int, chunk_bytes: int) -> None:
        self._batch_bytes = batch_bytes
        self._chunk_bytes = chunk_bytes

    def prepare(self, options: MemberOptions) -> None:
        """Set the batch and chunk sizes."""
        options.settings["appendEntriesBatchSizeBytes"] = self._batch_bytes
        options.snapshots.chunk_bytes = self._chunk_bytes


class SimCluster:
    """Nodes by name. Without `has_disks` they have no journal and lose their state on exit.

    The first `founders` of the `size` machines form the cluster; by default, all do. `skew` is the
    maximum error of a clock's rate, and `stray_ratio` the fraction of duplicated messages.
    `delay_s` has the least and greatest network delay. `batch_bytes` limits a message of log
    entries, and `chunk_bytes` a piece of a snapshot. A node compacts its log once it has
    `compaction_entries` entries.
    """

    def __init__(
        self,
        seed: str,
        *,
        patches: Sequence[type[RaftPatch]],
        delay_s: tuple[float, float],
        batch_bytes: int,
        chunk_bytes: int,
        compaction_entries: int,
        size: int = 3,
        has_disks: bool = False,
        skew: float = 0.0,
        stray_ratio: float = 0.0,
        founders: int | None = None,
    ) -> None:
        self.seed = seed
        self.world = World(seed)
        self.network = Network(self.world, delay_s, stray_ratio)
        self.checker = ConsensusChecker()
        self.names = [f"n{number + 1}" for number in range(size)]
        founder_names = self.names[:founders]
        self.peers = dict.fromkeys(founder_names, founder_names)
        """The members in each node's settings. A machine without settings does not start."""
        self.checker.members = Membership(0, {name: f"{name}:1" for name in self.peers})
        self.bootstrap = False
        """Whether nodes start with `--bootstrap`, which lets an empty majority form a cluster."""
        self.nodes: dict[str, SimNode] = {}
        self.disks = {
            name: SimDisk(name, lambda: self.world.now) for name in self.names if has_disks
        }
        rng = self.world.rng
        # Each machine's clock has its own speed and its own starting value.
        self.rates: Mapping[str, float] = {
            name: 1.0 + rng.uniform(-skew, skew) for name in self.names
        }
        self._offsets_s = {name: rng.uniform(0.0, 1e5) for name in self.names}
        self._broken_disks: set[str] = set()
        self._patches = patches
        self._part_sizes = (batch_bytes, chunk_bytes)
        self._compaction_entries = compaction_entries
        self._boot_counts = dict.fromkeys(self.names, 0)

    def config(self, name: str) -> ConsensusConfig:
        """Return a node's configuration. Its addresses are unused."""
        return ConsensusConfig(
            name=name,
            peers={peer: f"{peer}:1" for peer in self.peers[name]},
            bootstrap=self.bootstrap,
            api_url=f"http://{name}",
            compaction_min_entries=self._compaction_entries,
        )

    def clock(self, name: str) -> Callable[[], float]:
        """Return a machine's clock, which survives process restarts."""
        return self.world.clock(self.rates[name], self._offsets_s[name])

    def build_patches(self, name: str) -> list[RaftPatch]:
        """Return this run's patches, with the node's disk and `SmallBatchesAndChunks`."""
        disk = self.disks.get(name)
        patches = [
            patch(disk) if disk and patch is DurableLog else patch() for patch in self._patches
        ]
        return [*patches, SmallBatchesAndChunks(*self._part_sizes)]

    def boot(self, name: str) -> None:
        """Start a new process, with the node's disk if it has one."""
        if name not in self.nodes and name in self.peers:
            self._broken_disks.discard(name)
            if name in self.disks:
                self.disks[name].fault = None
            self._boot_counts[name] += 1
            try:
                node = SimNode(self, name, self._boot_counts[name])
            except JournalRefused as refusal:
                if REMOVED not in str(refusal):  # only a removed member may refuse to start
                    raise
                self.restart_removed_node(name)
                return
            self.nodes[name] = self.network.endpoints[name] = node

    @property
    def members(self) -> list[str]:
        """The committed members."""
        return sorted(self.checker.members.addresses) or self.names

    def leader(self) -> SimNode:
        """Return a leader that can commit. There must be one."""
        return next(node for node in self.nodes.values() if node.raft.is_ready_leader)

    def reset_machine(self, name: str) -> None:
        """Give a stopped machine an empty disk, and settings that list the current members."""
        self.peers[name] = sorted({name, *self.members})
        if name in self.disks:
            self.disks[name].wipe()

    def restart_removed_node(self, name: str) -> None:
        """Restart a node empty after it exited as a removed member, so that it can join again."""
        if name in self.checker.members.voters and name not in self.checker.members.removed:
            raise Violation(f"{name} exits although it was never removed")
        if name in self.nodes:
            self.kill(name)
        self.reset_machine(name)
        self.world.call_after(RESTART_DELAY_S, self.boot, name)

    def kill(self, name: str) -> None:
        """Kill the process and discard its in-memory state."""
        node = self.nodes.pop(name)
        node.is_alive = False
        self.network.close_connections_of(name)
        del self.network.endpoints[name]

    def kill_and_restart(self, name: str) -> None:
        """Kill the process, as a power cut or a fatal disk error does, and restart it soon."""
        self.kill(name)
        self.world.call_after(RESTART_DELAY_S, self.boot, name)

    def expect_disk_failure(self, name: str) -> None:
        """Record that the node's next disk commit is expected to be fatal."""
        self._broken_disks.add(name)

    def has_broken_disk(self, name: str) -> bool:
        """Whether an injected disk fault explains a fatal error on this node."""
        return name in self._broken_disks

    def pause(self, name: str) -> None:
        """Pause the process."""
        self.nodes[name].is_paused = True

    def resume(self, name: str) -> None:
        """Resume the process and deliver its buffered messages."""
        node = self.nodes.get(name)
        if node is not None and node.is_paused:
            node.is_paused = False
            self.network.deliver_buffered(name)
            node.schedule_step()

    def is_settled(self) -> bool:
        """Whether all members vote, follow one leader and have applied the same entries."""
        nodes = [self.nodes[name] for name in self.members if name in self.nodes]
        for node in nodes:
            member_list = node.raft.quorum.latest
            if member_list.learner or member_list.version != self.checker.members.version:
                return False  # a change is in progress; a learner is a member without a vote yet
        if len(nodes) < len(self.members) or not all(node.is_admitted for node in nodes):
            return False
        engines = [node.raft.engine for node in nodes]
        return (
            sum(node.raft.is_ready_leader for node in nodes) == 1
            and len({engine.applied_index for engine in engines}) == 1
            and len({engine.last_index for engine in engines}) == 1
        )
