"""Runs one seed of the consensus simulation: Raft nodes alone, on virtual time.

A seed determines the cluster's parameters and a *script*, a numbered list of faults. The run has
these phases:

- Faults. `Injector` carries out the script while two workloads run. One proposes bursts of
  *numbered commands*, which only append their number to a list in the state machine. The other,
  `Clients`, writes and reads the product's real state.
- Catch-up. All faults end, and every node must catch up. One more command must then commit.
- Final checks. No acknowledged write may be missing, and the clients' history must be linearizable.

Throughout, the nodes report to `cluster.checker`, which raises `Violation` if Raft's invariants
break. A *patch* is one of the fixes that this project applies to its Raft library; a run can omit
some to show that they are needed.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from coordinator.consensus.node import PATCHES
from tests.sim.checker import Violation
from tests.sim.clients import Clients
from tests.sim.cluster import SimCluster
from tests.sim.config import SimConfig, draw_config
from tests.sim.faults import Event, Injector, draw_script

FAULT_PHASE_S = 14.0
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


class Scenario:
    """A run of one seed, with its whole fault script or only the lines numbered in `only`."""

    cluster_type = SimCluster
    injector_type = Injector
    extra_faults: Mapping[str, float] | None = None
    """The relative frequencies of the faults that `injector_type` adds."""
    catch_up_s = CATCH_UP_S

    def __init__(
        self, seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
    ) -> None:
        self.seed = seed
        config = self._draw_config()
        self.config = config
        self.cluster = self.cluster_type(
            f"consensus {seed}",
            patches=[patch for patch in PATCHES if patch.name not in without],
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
        self.world = self.cluster.world
        self.injector = self.injector_type(
            self.cluster,
            may_lose_majority=config.may_lose_majority,
            may_wipe_nodes=config.may_wipe_nodes,
        )
        self.clients = Clients(self.cluster, seed)
        self.script = [
            event for event in self._draw_script() if only is None or event.number in only
        ]
        self.last_command_number = 0
        self.have_faults_ended = False

    def _draw_config(self) -> SimConfig:
        return draw_config(self.seed)

    def _draw_script(self) -> tuple[Event, ...]:
        return draw_script(
            self.seed,
            self.cluster.names,
            has_disks=self.config.has_disks,
            every_s=self.config.fault_every_s,
            end_s=BOOT_S + FAULT_PHASE_S,
            # `founders`, the initial number of members, is set only if the members change.
            changes_members=self.config.founders is not None,
            extra_faults=self.extra_faults,
        )

    def run(self) -> Outcome:
        """Run all phases, stopping at the first violation."""
        failure = None
        try:
            self._run_fault_phase()
            self._run_catch_up_phase()
            self._check_final_state()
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
            operations=self.clients.operation_count,
            recoveries=len(checker.recoveries),
            member_changes=checker.members.version,  # each change raises the version by one
        )

    def _run_fault_phase(self) -> None:
        world, cluster = self.world, self.cluster
        for name in cluster.names:
            world.call_at(world.rng.uniform(0, BOOT_S), cluster.boot, name)
        cluster.network.start(cluster.names)
        for event in self.script:
            world.call_at(event.at_s, self.injector.inject, event)
        world.call_at(BOOT_S, self._send_bursts)
        world.call_at(BOOT_S, self.clients.start)
        world.run_until(BOOT_S + FAULT_PHASE_S)

    def _run_catch_up_phase(self) -> None:
        self.have_faults_ended = True
        self.injector.end()
        self.world.run_for(STEP_DOWN_S)
        self.clients.close()
        self._wait_until_caught_up()
        self._check_commit_succeeds()
        self._wait_until_caught_up()

    def _wait_until_caught_up(self) -> None:
        """Wait until all members vote, follow one leader and have applied the same entries."""
        self.world.run_for(self.catch_up_s, stop_when=self.cluster.is_settled)
        if not self.cluster.is_settled():
            raise Violation(
                f"not caught up {self.catch_up_s} s after the faults: "
                + self._describe_log_positions()
            )

    def _check_final_state(self) -> None:
        nodes = [self.cluster.nodes[name] for name in self.cluster.members]
        for node in nodes:
            self.cluster.checker.check_final_commands(
                node.node_id, set(node.machine.applied_numbers)
            )
        if len({node.machine.product_machine.digest() for node in nodes}) != 1:
            raise Violation(f"the states differ at one index: {self._describe_log_positions()}")
        # If a majority lost committed entries, the history cannot be linearizable.
        has_lost_entries = self.cluster.checker.lost_from is not None
        if not has_lost_entries:
            self.clients.check_final_state(nodes[0].machine)

    def _describe_log_positions(self) -> str:
        return ", ".join(node.describe_position() for node in self.cluster.nodes.values())

    def _check_commit_succeeds(self) -> None:
        """Propose one more command, which must be acknowledged within a second."""
        leader = self.cluster.leader()
        self.last_command_number += 1
        leader.propose(self.last_command_number)
        acknowledged = self.cluster.checker.acknowledged
        self.world.run_for(1.0, stop_when=lambda: self.last_command_number in acknowledged)
        if self.last_command_number not in acknowledged:
            raise Violation("a command after the faults is not applied within a second")

    def _send_bursts(self) -> None:
        """Send bursts of numbered commands to nodes that consider themselves leader."""
        if self.have_faults_ended:
            return
        rng = self.world.rng
        self.world.call_after(rng.uniform(0.02, 0.4), self._send_bursts)
        for node in list(self.cluster.nodes.values()):
            if node.is_running and node.raft.engine.is_leader and rng.random() < 0.7:
                for _ in range(rng.randint(1, self.config.burst_size_max)):
                    self.last_command_number += 1
                    node.propose(self.last_command_number)


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named patches disabled."""
    return Scenario(seed, without, only).run()
