"""One seed of the consensus simulation: a workload under faults, then a calm phase without them.

The workload has two parts: bursts of numbered commands, which show what the log kept, and clients
of the real state machine. In the calm phase every node must catch up. No acknowledged write may be
missing, and the clients' history must be linearizable. A *patch* is one of the fixes that this
project applies to its Raft library; a run can omit some to show that they are needed.
"""

import random
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from coordinator.consensus.node import PATCHES
from coordinator.consensus.patches.base import RaftPatch
from tests.sim.checker import Violation
from tests.sim.clients import Clients
from tests.sim.cluster import SimCluster
from tests.sim.faults import Event, Injector, draw

FAULTS_S = 14.0
"""The length of the phase with faults."""
CATCH_UP_S = 12.0
"""The time that the nodes get to catch up after the faults."""
STEP_DOWN_S = 1.0
"""The wait after the faults, in which a leader that was cut off steps down."""
BOOT_S = 1.0
"""All nodes have started by this time. The workload then begins."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one seed."""

    seed: int
    violation: str | None
    """The violation, or None if every invariant held."""
    crashes: int
    partitions: int
    terms: int
    """The highest term that had a leader."""
    committed: int
    """The highest committed log index."""
    confirmations: int
    """How often a leader checked with a majority that it still led, in order to serve a read."""
    wipes: int
    """How often a node lost all its state, including its disk."""
    operations: int
    """The length of the clients' history."""
    recoveries: int
    """How often a new leader reported that committed entries may be lost."""
    member_changes: int


@dataclass(frozen=True, slots=True)
class SimConfig:
    """The random parameters of one seed."""

    delay_s: tuple[float, float]
    """The range of a message's network delay."""
    batch_bytes: int
    """The size of one Raft append."""
    chunk_bytes: int
    """The size of one snapshot chunk."""
    compaction_entries: int
    """How many log entries cause a snapshot."""
    size: int
    """The number of machines."""
    fault_every_s: tuple[float, float]
    burst_size_max: int
    """The maximum number of commands that a client sends at once."""
    has_crashes: bool
    """Whether a node may lose its state."""
    may_lose_majority: bool
    """Whether, without disks, all nodes but one may lose their state at once. Committed entries may
    then be lost, but only if no surviving node has them."""
    has_disks: bool
    skew: float
    """The maximum error of a node's clock rate."""
    stray_ratio: float
    """The fraction of messages duplicated or delivered on a later connection, unlike in TCP."""
    founders: int | None = None
    """If the members change, how many of the machines form the cluster at first."""


def draw_config(seed: int) -> SimConfig:
    """Draw the parameters from a separate generator, so disabling a patch does not change them."""
    rng = random.Random(f"mix {seed}")
    # With five nodes a false majority does not need all the other nodes, so stray messages expose
    # more bugs.
    stray_ratios_by_size = {3: (0.0, 0.0, 0.02), 5: (0.0, 0.15, 0.15)}
    config = SimConfig(
        delay_s=rng.choice([(0.0002, 0.002), (0.001, 0.02), (0.001, 0.02), (0.001, 0.15)]),
        # All exceed the largest entry, as in production, so that PySyncObj never splits an entry.
        batch_bytes=rng.choice([800, 800, 1600, 65_536]),
        chunk_bytes=rng.choice([64, 256, 2048]),
        compaction_entries=rng.choice([10, 40, 40, 150, 100_000]),
        size=(size := rng.choice([3] * 7 + [5] * 3)),
        fault_every_s=rng.choice([(0.1, 0.6), (0.3, 1.5), (0.3, 1.5)]),
        burst_size_max=rng.choice([3, 20, 40]),
        has_crashes=rng.random() < 0.7,
        may_lose_majority=rng.random() < 0.4,
        has_disks=rng.random() < 0.5,
        skew=rng.choice([0.0, 0.01, 0.01, 0.1]),
        stray_ratio=rng.choice(stray_ratios_by_size[size]),
    )
    # Most seeds with disks also add and remove members.
    if config.has_disks and rng.random() < 0.6:
        return replace(config, size=5, founders=rng.choice([1, 3, 3, 5]), fault_every_s=(0.1, 0.6))
    return config


class Scenario:
    """A run of one seed, with its whole fault script or only the lines numbered in `only`."""

    def __init__(
        self, seed: int, patches: Sequence[type[RaftPatch]], only: Collection[int] | None = None
    ) -> None:
        self.seed = seed
        self.config = config = draw_config(seed)
        self.cluster = SimCluster(
            f"consensus {seed}",
            patches=patches,
            delay_s=config.delay_s,
            batch_bytes=config.batch_bytes,
            chunk_bytes=config.chunk_bytes,
            compaction_entries=config.compaction_entries,
            size=config.size,
            has_disks=config.has_disks,
            skew=config.skew,
            stray_ratio=config.stray_ratio,
            founders=config.founders,
        )
        self.world, self.network = self.cluster.world, self.cluster.network
        self.injector = Injector(
            self.cluster, may_lose_majority=config.may_lose_majority, has_crashes=config.has_crashes
        )
        self.clients = Clients(self.cluster, seed)
        self.script = [e for e in self._draw_script() if only is None or e.number in only]
        self.last_command_number = 0
        """Commands are numbered 1, 2, 3 and so on. Applying one only records its number."""
        self.have_faults_ended = False

    def _draw_script(self) -> tuple[Event, ...]:
        return draw(
            self.seed,
            self.cluster.names,
            has_disks=self.config.has_disks,
            every_s=self.config.fault_every_s,
            end_s=BOOT_S + FAULTS_S,
            changes_members=self.config.founders is not None,
        )

    def run(self) -> Outcome:
        """Run the fault and calm phases, stopping at the first violation."""
        failure = None
        try:
            self._run()
        except Violation as violation:
            failure = str(violation)
        checker = self.cluster.checker
        return Outcome(
            seed=self.seed,
            violation=failure,
            crashes=self.injector.crashes,
            partitions=self.injector.partitions,
            terms=max(checker.leaders, default=0),
            committed=max(checker.entries),
            confirmations=checker.confirmations,
            wipes=self.injector.wipes,
            operations=self.clients.operations,
            recoveries=len(checker.recoveries),
            member_changes=checker.members.version,
        )

    def _run(self) -> None:
        world, cluster = self.world, self.cluster
        for name in cluster.names:
            world.at(world.rng.uniform(0, BOOT_S), cluster.boot, name)
        self.network.start(cluster.names)
        for event in self.script:
            world.at(event.at_s, self.injector.inject, event)
        world.at(BOOT_S, self._send_bursts)
        world.at(BOOT_S, self.clients.start)
        world.run_until(BOOT_S + FAULTS_S)
        self.have_faults_ended = True
        self.injector.end()
        world.run_until(world.now + STEP_DOWN_S)
        self.clients.close()
        self._wait_until_caught_up()
        self._check_commit_succeeds()
        self._wait_until_caught_up()
        self._check_final_state()

    def _wait_until_caught_up(self) -> None:
        self.world.run_until(self.world.now + CATCH_UP_S, stop_when=self.cluster.is_settled)
        if not self.cluster.is_settled():
            raise Violation(
                f"not caught up after {CATCH_UP_S} s of calm: {self._describe_log_positions()}"
            )

    def _check_final_state(self) -> None:
        nodes = [self.cluster.nodes[name] for name in self.cluster.members]
        for node in nodes:
            self.cluster.checker.check_final_commands(node.node_id, set(node.machine.commands))
        if len({node.machine.registry.digest() for node in nodes}) != 1:
            raise Violation(f"the states differ at one index: {self._describe_log_positions()}")
        # Once committed entries were lost with a majority, the history cannot be linearizable.
        if self.cluster.checker.lost_from is None:
            self.clients.check_final_state(nodes[0].machine)

    def _describe_log_positions(self) -> str:
        return ", ".join(node.position() for node in self.cluster.nodes.values())

    def _check_commit_succeeds(self) -> None:
        """Propose one more command, which must be acknowledged within a second."""
        leader = next(n for n in self.cluster.nodes.values() if n.raft.is_ready_leader)
        self.last_command_number += 1
        leader.propose(self.last_command_number)
        acknowledged = self.cluster.checker.acknowledged
        self.world.run_until(
            self.world.now + 1.0, stop_when=lambda: self.last_command_number in acknowledged
        )
        if self.last_command_number not in acknowledged:
            raise Violation("a command in calm is not applied within a second")

    def _send_bursts(self) -> None:
        """Send bursts of numbered commands to nodes that consider themselves leader."""
        if self.have_faults_ended:
            return
        rng = self.world.rng
        self.world.after(rng.uniform(0.02, 0.4), self._send_bursts)
        for node in list(self.cluster.nodes.values()):
            if node.is_listening and node.raft.engine.is_leader and rng.random() < 0.7:
                for _ in range(rng.randint(1, self.config.burst_size_max)):
                    self.last_command_number += 1
                    node.propose(self.last_command_number)


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named patches disabled."""
    return Scenario(seed, [patch for patch in PATCHES if patch.name not in without], only).run()
