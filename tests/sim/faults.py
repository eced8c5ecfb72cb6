"""Generates and injects the fault scripts of the consensus simulation.

A script is a list of `Event`s, each of which runs the `Injector` method named after its kind. It
depends only on its seed, not on the run, so removing a line leaves the others unchanged.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from coordinator.consensus import ChangeRefused, NotLeader
from coordinator.consensus.raft.member import SLOW_SYNC_S
from tests.sim.cluster import SimCluster
from tests.sim.disk import Fault

SPANS_S: Final = (0.2, 0.6, 1.5, 3.0)
LONG_PAUSES_S: Final = (2.0, 4.0, 8.0)

# Relative frequency of each fault kind, for clusters without and with disks.
COMMON_FAULTS: Final = {
    "sever": 8,  # break one connection
    "block_pair": 4,
    "block_one_way": 3,
    "isolate": 4,
    "lose_packets": 2,
    "pause": 4,
    "pause_long": 1,
    "transfer_leadership": 2,
    "compact": 2,
}
FAULTS_WITHOUT_DISKS: Final = {"crash": 6, "wipe_two": 2}
MEMBERSHIP_FAULTS: Final = {"toggle_membership": 30}
FAULTS_WITH_DISKS: Final = {
    "crash": 3,
    "crash_all": 2,
    "power_cut": 4,
    "disk_breaks": 1,
    "disk_full": 1,
    "disk_slow": 4,
    "all_disks_break": 0.5,
    "all_disks_full": 0.5,
    "all_disks_slow": 2,
    "wipe": 2,  # restart a node with an empty disk
    "wipe_two": 1,  # restart two nodes empty
}
FAULTS_OF_TWO_NODES: Final = ("sever", "block_pair", "block_one_way", "lose_packets", "wipe_two")
FAULTS_OF_ALL_NODES: Final = ("crash_all", "all_disks_break", "all_disks_full", "all_disks_slow")


@dataclass(frozen=True, slots=True)
class Event:
    """One line of a script."""

    number: int
    at_s: float
    kind: str
    names: tuple[str, ...]
    """The machines that it affects."""
    span_s: float
    """The fault's duration, or the delay until the node restarts."""
    fraction: float
    """A random number from 0 to 1 that each kind uses in its own way: for example, to set the rate
    of packet loss, or to decide whether an interrupted commit is stored."""

    @property
    def target(self) -> str:
        """The first machine that it affects."""
        return self.names[0]

    def __str__(self) -> str:
        description = f"{self.kind} {' '.join(self.names)}"
        return f"{self.number:3}  {self.at_s:7.3f} s  {description:24} for {self.span_s:.2f} s"


def draw_script(
    seed: int,
    names: list[str],
    *,
    has_disks: bool,
    every_s: tuple[float, float],
    end_s: float,
    changes_members: bool = False,
    extra_faults: Mapping[str, float] | None = None,
) -> tuple[Event, ...]:
    """Generate the fault script of a seed."""
    rng = random.Random(f"faults {seed}")
    weights = (
        COMMON_FAULTS
        | (FAULTS_WITH_DISKS if has_disks else FAULTS_WITHOUT_DISKS)
        | (MEMBERSHIP_FAULTS if changes_members else {})
        | dict(extra_faults or {})
    )
    events: list[Event] = []
    at_s = rng.uniform(0.0, 1.0)
    while at_s < end_s:
        kind = rng.choices([*weights], [*weights.values()])[0]
        first, other = rng.sample(names, 2)
        targets: tuple[str, ...] = (first, other) if kind in FAULTS_OF_TWO_NODES else (first,)
        spans = LONG_PAUSES_S if kind == "pause_long" else SPANS_S
        events.append(
            Event(
                number=len(events),
                at_s=at_s,
                kind=kind,
                names=() if kind in FAULTS_OF_ALL_NODES else targets,
                span_s=rng.choice(spans) * rng.uniform(0.5, 1.0),
                fraction=rng.random(),
            )
        )
        at_s += rng.uniform(*every_s)
    return tuple(events)


class Injector:
    """Injects a script's faults, skipping those outside the supported fault model.

    It never pauses two nodes at once, and half of the voters always keep their state. With
    `may_lose_majority` and no disks, only one node has to. To *wipe* a node is to restart it
    without its state, which happens only with `may_wipe_nodes`.
    """

    def __init__(
        self, cluster: SimCluster, *, may_lose_majority: bool, may_wipe_nodes: bool
    ) -> None:
        self.cluster = cluster
        self.may_lose_majority = may_lose_majority
        self.may_wipe_nodes = may_wipe_nodes
        # How many faults of each sort were injected, for the outcome of the run.
        self.crashes = 0
        self.wipes = 0
        self.partitions = 0
        self.is_over = False

    def inject(self, event: Event) -> None:
        """Inject one fault, if it is allowed now."""
        if not self.is_over:
            getattr(self, f"_{event.kind}")(event)

    def end(self) -> None:
        """Clear all faults and bring every node back."""
        self.is_over = True
        cluster, network = self.cluster, self.cluster.network
        for sender, receiver in sorted(network.blocked):
            network.unblock(sender, receiver)
        network.losses.clear()
        # A snapshot with duplicated chunks is rejected every time. That is safe, but the node can
        # catch up only once the network behaves like TCP again.
        network.stray_ratio = 0.0  # the fraction of messages that arrive twice
        for disk in cluster.disks.values():
            disk.is_full, disk.fault, disk.sync_s = False, None, 0.0
        for name in cluster.names:
            cluster.resume(name)
            cluster.boot(name)

    # Network faults.

    def _sever(self, event: Event) -> None:
        self.cluster.network.sever(*event.names)

    def _block(self, pairs: list[tuple[str, str]], span_s: float) -> None:
        self.partitions += 1
        network = self.cluster.network
        for sender, receiver in pairs:
            network.block(sender, receiver)
            self.cluster.world.call_after(span_s, network.unblock, sender, receiver)

    def _block_pair(self, event: Event) -> None:
        first, other = event.names
        self._block([(first, other), (other, first)], event.span_s)

    def _block_one_way(self, event: Event) -> None:
        first, other = event.names
        self._block([(first, other)], event.span_s)

    def _isolate(self, event: Event) -> None:
        (isolated,) = event.names
        others = [name for name in self.cluster.names if name != isolated]
        outgoing = [(isolated, other) for other in others]
        incoming = [(other, isolated) for other in others]
        self._block(outgoing + incoming, event.span_s)

    def _lose_packets(self, event: Event) -> None:
        first, other = event.names
        network = self.cluster.network
        network.set_packet_loss(first, other, event.fraction * 0.5)
        self.cluster.world.call_after(event.span_s, network.set_packet_loss, first, other, 0.0)

    # Process faults.

    def _pause(self, event: Event) -> None:
        nodes = self.cluster.nodes
        (name,) = event.names
        if name in nodes and all(node.is_running for node in nodes.values()):
            self.cluster.pause(name)
            self.cluster.world.call_after(event.span_s, self.cluster.resume, name)

    _pause_long = _pause

    def _transfer_leadership(self, event: Event) -> None:
        for node in self.cluster.nodes.values():
            if node.is_running:
                node.transfer_leadership(event.target)

    def _compact(self, event: Event) -> None:
        node = self.cluster.nodes.get(event.target)
        if node is not None and node.is_running:
            node.compact()

    def _toggle_membership(self, event: Event) -> None:
        """Ask every self-declared leader to remove the node if it is a member, or else to add it.

        One new member in ten starts only when the faults end.
        """
        cluster, (name,) = self.cluster, event.names
        for node in list(cluster.nodes.values()):
            if not node.is_running:
                continue
            try:
                node.toggle_membership(name)
            except NotLeader, ChangeRefused:
                continue
            if name not in cluster.peers:
                cluster.reset_machine(name)
                if event.fraction < 0.9:
                    cluster.world.call_after(event.span_s / 4, cluster.boot, name)

    def _half_has_state(self, without: str) -> bool:
        """Whether half of the voters are running with their state, not counting node `without`.

        This must hold for the committed member list and for every newer one.
        """
        nodes, committed = self.cluster.nodes, self.cluster.checker.members
        with_state = {name for name, node in nodes.items() if node.has_state} - {without}
        lists = [committed, *(nodes[name].raft.quorum.latest for name in nodes)]
        return all(
            len(members.voters & with_state) * 2 >= len(members.voters)
            for members in lists
            if members is committed or members.version > committed.version
        )

    def _may_wipe(self, name: str) -> bool:
        """Whether the node may lose its state now."""
        cluster, nodes = self.cluster, self.cluster.nodes
        if not self.may_wipe_nodes or name not in nodes:
            return False
        if self.wipes == 0 and self.crashes == 0 and not cluster.checker.leaders:
            return True  # no node has state before the first election, so allow one loss then
        if self.may_lose_majority and not cluster.disks:
            return any(node.has_state for node in nodes.values() if node.name != name)
        return self._half_has_state(without=name)

    def _crash(self, event: Event) -> None:
        (name,) = event.names
        if not self.cluster.disks:  # a crash then loses the state
            self._wipe(event)
        elif name in self.cluster.nodes:
            self._kill_and_restart(name, event.span_s / 2)

    def _kill_and_restart(self, name: str, down_s: float) -> None:
        self.crashes += 1
        self.cluster.kill(name)
        self.cluster.world.call_after(down_s, self.cluster.boot, name)

    def _wipe(self, event: Event) -> None:
        (name,) = event.names
        if self._may_wipe(name):
            self.wipes += 1
            self._kill_and_restart(name, event.span_s / 2)
            self.cluster.reset_machine(name)
            if self.cluster.checker.leaders and not self._half_has_state(without=name):
                self._record_majority_loss()

    def _record_majority_loss(self) -> None:
        """Tell the checker the highest committed index and term that a running node still has."""
        checker = self.cluster.checker
        engines = [node.raft.engine for node in self.cluster.nodes.values()]
        surviving_indexes = [
            index
            for engine in engines
            for command, index, term in engine.log[:]
            if checker.entries.get(index) == (command, index, term)
        ]
        checker.record_majority_loss(
            max(surviving_indexes, default=1), max(engine.term for engine in engines)
        )

    def _wipe_two(self, event: Event) -> None:
        for name in event.names:
            self._wipe(replace(event, names=(name,)))

    # Disk faults.

    def _crash_all(self, event: Event) -> None:
        for name in self.cluster.names:
            if name in self.cluster.nodes:
                self._kill_and_restart(name, event.span_s / 2)

    def _power_cut(self, event: Event) -> None:
        (name,) = event.names
        if name in self.cluster.nodes:
            self.crashes += 1
            fault = (
                Fault.POWER_CUT_BEFORE_WRITE
                if event.fraction < 0.5
                else Fault.POWER_CUT_AFTER_WRITE
            )
            self.cluster.disks[name].fail_next_commit(fault)

    def _disk_breaks(self, event: Event) -> None:
        (name,) = event.names
        if name in self.cluster.nodes:
            self.crashes += 1
            self.cluster.expect_disk_failure(name)
            self.cluster.disks[name].fail_next_commit(
                Fault.IO_ERROR, is_stored=event.fraction < 0.5
            )

    def _disk_full(self, event: Event) -> None:
        disk = self.cluster.disks[event.target]
        disk.is_full = True
        self.cluster.world.call_after(event.span_s, setattr, disk, "is_full", False)

    def _disk_slow(self, event: Event) -> None:
        disk = self.cluster.disks[event.target]
        disk.sync_s = SLOW_SYNC_S * event.fraction**2  # mostly short, so that several fit the span
        self.cluster.world.call_after(2 * event.span_s, setattr, disk, "sync_s", 0.0)

    def _all_disks_break(self, event: Event) -> None:
        self._on_all_nodes(self._disk_breaks, event)

    def _all_disks_full(self, event: Event) -> None:
        self._on_all_nodes(self._disk_full, event)

    def _all_disks_slow(self, event: Event) -> None:
        self._on_all_nodes(self._disk_slow, event)

    def _on_all_nodes(self, inject: Callable[[Event], None], event: Event) -> None:
        for name in self.cluster.names:
            inject(replace(event, names=(name,)))
