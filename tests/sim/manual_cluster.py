"""A simulated Raft cluster that a test drives by hand, without a random script.

The tests of recovery and of membership changes use it to cause one exact sequence of faults. A
*numbered command* is a log entry that only records its number. A *patch* is one of our corrections
to the Raft library. To *force* a cluster is to let one surviving node continue alone, under a new
cluster id, after the majority was lost.

The base class provides the virtual clock (`world`), the `names` of all machines, the running
`nodes`, and a `checker` that records what was committed and acknowledged.
"""

import random

from coordinator.consensus.forced_recovery import force_new_cluster
from coordinator.consensus.node import PATCHES
from coordinator.core.commands import Bootstrap, ForceNewCluster
from tests.sim.cluster import SimCluster
from tests.sim.machine import SimStateMachine
from tests.store.encoding import encode_entry

FORCED_EPOCH_BASE = 1 << 40
"""The first epoch of a cluster that was forced."""


class ManualCluster(SimCluster):
    """`without` names the Raft patches to omit. `options` go to `SimCluster`."""

    def __init__(self, seed=0, *, without=(), **options):
        # The sizes are small, so that short tests also split appends and take snapshots.
        defaults = {
            "delay_s": (0.001, 0.02),
            "batch_bytes": 1200,
            "chunk_bytes": 256,
            "compaction_entries": 10,
        }
        patches = [patch for patch in PATCHES if patch.name not in without]
        super().__init__(f"manual {seed}", patches=patches, **defaults | options)
        self.network.start(self.names)

    # Time.

    def run_for(self, seconds):
        self.world.run_for(seconds)

    def run_until(self, condition):
        """Run until the condition holds, which must happen within 20 simulated seconds."""
        self.world.run_for(20.0, stop_when=condition)
        assert condition()

    def run_until_settled(self):
        """Run until all members vote, follow one leader and have applied the same entries."""
        self.run_until(self.is_settled)

    # Nodes.

    def boot_all(self):
        for name in self.names:
            self.boot(name)

    def boot_all_and_settle(self):
        self.boot_all()
        self.run_until_settled()

    def kill_all(self):
        for name in list(self.nodes):
            self.kill(name)

    def kill_and_wipe(self, *names):
        """Kill these nodes and erase their state. They stay down."""
        for name in names:
            self.kill(name)
            self.reset_machine(name)

    def follower_names(self):
        return [name for name in self.members if name != self.leader().name]

    def has_leader(self):
        return any(node.raft.engine.is_leader for node in self.nodes.values())

    # Writes.

    def commit(self, *numbers):
        """Propose these numbered commands, and run until all are acknowledged."""
        for number in numbers:
            self.leader().propose(number)
        self.run_until(lambda: set(numbers) <= set(self.checker.acknowledged))

    def applied_numbers(self):
        """Return the numbered commands that were applied, which must be equal on all members."""
        first, *others = (self.nodes[name].machine.applied_numbers for name in self.members)
        assert all(other == first for other in others), (first, others)
        return first

    def propose_cluster_id(self, cluster_id):
        """Propose the entry that gives a new cluster its id, without waiting for the result."""
        command = Bootstrap(cluster_id=cluster_id, epoch_base=1)
        self.leader().submit(encode_entry(command), lambda _kind, _result: None)

    # Members.

    def propose_adding(self, name):
        assert name not in self.leader().raft.quorum.latest.addresses
        self.leader().toggle_membership(name)

    def propose_removing(self, name):
        assert name in self.leader().raft.quorum.latest.addresses
        self.leader().toggle_membership(name)

    def add_member(self, name):
        """Add a machine, start it empty, and run until it votes."""
        self.propose_adding(name)
        self.reset_machine(name)
        self.boot_all_and_settle()
        assert name in self.checker.members.voters

    def force_new_cluster(self, name, *, former_id, new_id):
        """Make a stopped node the only survivor of a new cluster, by converting its disk.

        Return the new id, or None if the disk had been converted before.
        """
        command = ForceNewCluster(
            cluster_id=new_id, former_id=former_id, epoch_base=FORCED_EPOCH_BASE, at_ms=1
        )
        # This appends `command` to the log on the disk, and reads the new id from its outcome.
        return force_new_cluster(
            self.config(name),
            SimStateMachine(),
            former_id=former_id,
            payload=lambda: encode_entry(command),
            cluster_id_of=lambda outcome: outcome.resource,
            rng=random.Random(1),
            open_disk=lambda: self.disks[name],
        )


def cluster_with_command_1(seed=0, **options) -> ManualCluster:
    """Return a settled cluster whose members have all applied the command 1."""
    cluster = ManualCluster(seed, **options)
    cluster.boot_all_and_settle()
    cluster.commit(1)
    cluster.run_until_settled()
    return cluster
