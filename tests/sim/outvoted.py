"""The consensus simulation with damaged states, beside frequent compactions and restarts.

The fault `diverge` damages a node's state, which a snapshot then carries, and the node is outvoted
at once. The verdict lasts until the node is emptied. Like a real node, an outvoted leader offers
its leadership to each healthy peer in turn.

Beside the checks of `consensus.py`, an outvoted node may begin to send its state only while it is
connected to every other voter, and no healthy, admitted one has its log. After the faults, a
node that is not outvoted must lead.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

from coordinator.consensus.base.codec import Message
from coordinator.consensus.patches.base import MemberContext, MessageFilter, RaftPatch
from coordinator.consensus.patches.withhold_snapshot import DENIAL_S
from tests.sim import consensus
from tests.sim.checker import Violation
from tests.sim.cluster import SimCluster
from tests.sim.config import SimConfig, draw_config
from tests.sim.faults import Event, Injector

FAULTS: Final = {"diverge": 14, "restart": 14, "compact": 6}
OFFER_S: Final = 0.5
"""For how long an outvoted leader tries one successor."""


class OutvotingCluster(SimCluster):
    """A cluster in which nodes can be damaged and outvoted."""

    last_resorts = 0
    """In how many terms an outvoted leader has sent its state."""

    @cached_property
    def outvoted(self) -> set[str]:
        """The nodes that know that their state is wrong."""
        return set()

    def diverge(self, name: str) -> None:
        """Damage a running node's state, and outvote it."""
        node = self.nodes[name]
        node.machine.is_damaged = node.raft.is_outvoted = True
        self.outvoted.add(name)

    def damaged(self) -> set[str]:
        """Return the running nodes that have a damaged state."""
        return {name for name, node in self.nodes.items() if node.machine.is_damaged}

    def build_patches(self, name: str) -> list[RaftPatch]:
        """Add what the layers above Raft do, and the check."""
        return [*super().build_patches(name), _Verdicts(self)]

    def reset_machine(self, name: str) -> None:
        """Erase the verdict with the journal."""
        super().reset_machine(name)
        self.outvoted.discard(name)

    def is_settled(self) -> bool:
        """Also require a leader that would serve."""
        return super().is_settled() and self.leader().name not in self.outvoted

    def check_last_resort(self, sender: MemberContext) -> None:
        """Check an outvoted leader that begins to send its state."""
        self.last_resorts += 1
        oldest = sender.engine.first_index
        for name in sorted(sender.quorum.voters - {sender.name}):
            if name not in sender.links:
                raise Violation(f"the outvoted {sender.name} sends its state while {name} is away")
            if name in self.outvoted or name not in self.nodes or not self.nodes[name].is_admitted:
                continue
            engine = self.nodes[name].raft.engine
            is_matching = engine.entry_term(oldest) == sender.engine.entry_term(oldest)
            if is_matching or engine.first_index > oldest:
                raise Violation(
                    f"the outvoted {sender.name} sends its state, but {name} has the log"
                )


class _Verdicts(RaftPatch):
    """Does the work of `DivergenceCheck` and `LeaderLoop` for one process, and watches it."""

    def __init__(self, cluster: OutvotingCluster) -> None:
        self._cluster = cluster
        self._checked_term = 0

    def attach(self, raft: MemberContext) -> None:
        super().attach(raft)
        raft.is_outvoted = raft.name in self._cluster.outvoted

    def before_step(self) -> None:
        raft = self.raft
        raft.outvoted_peers = frozenset(self._cluster.outvoted & raft.links)
        healthy = sorted(raft.links - raft.outvoted_peers)
        if raft.is_outvoted and raft.is_ready_leader and healthy:
            successor = healthy[int(raft.now / OFFER_S) % len(healthy)]
            raft.offer_leadership(successor)

    def outgoing(self) -> Mapping[str, MessageFilter]:
        return {"append_entries": self._watch_chunks}

    def _watch_chunks(self, _peer: str, message: Message) -> Message:
        raft = self.raft
        is_new_term = self._checked_term != raft.engine.term
        if raft.is_outvoted and message.get("serialized") and is_new_term:
            self._checked_term = raft.engine.term
            try:
                self._cluster.check_last_resort(raft)
            except Violation as violation:  # a step catches exceptions
                raft.fail(str(violation))
        return message


class _Injector(Injector):
    cluster: OutvotingCluster

    def _diverge(self, event: Event) -> None:
        """A verdict needs a healthy majority."""
        cluster = self.cluster
        wrong = cluster.outvoted | cluster.damaged() | {event.target}
        node = cluster.nodes.get(event.target)
        if node is not None and node.has_state and 2 * len(wrong) < len(cluster.names):
            cluster.diverge(event.target)

    def _restart(self, event: Event) -> None:
        """Stop a node for long enough that the others compact their logs."""
        self._crash(replace(event, span_s=4 * event.span_s))


class OutvotedScenario(consensus.Scenario):
    """A run of one seed. The members do not change, so a verdict keeps its majority."""

    cluster_type = OutvotingCluster
    injector_type = _Injector
    extra_faults = FAULTS
    catch_up_s = consensus.CATCH_UP_S + DENIAL_S

    def _draw_config(self) -> SimConfig:
        config = draw_config(self.seed)
        return replace(
            config,
            founders=None,
            fault_every_s=(0.1, 0.6),
            compaction_entries=min(config.compaction_entries, 150),
        )


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> consensus.Outcome:
    """Run one seed with the named patches disabled."""
    return OutvotedScenario(seed, without, only).run()
