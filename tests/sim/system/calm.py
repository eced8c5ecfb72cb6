"""Checks that the system converges after the faults end, whichever faults they were."""

from collections.abc import Iterable, Mapping

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.node import Node
from tests.sim.system.alarms import false_alarm
from tests.sim.system.nodes import NodePlace
from tests.sim.system.programs import (
    NAMESPACE,
    ExecutorProgram,
    OperatorProgram,
    RouterProgram,
)
from tests.sim.system.visitor import DECLARED, Visitor
from tests.sim.system.witness import Witness


class Calm:
    """Inspects the whole system without advancing time."""

    def __init__(
        self,
        nodes: Mapping[str, NodePlace],
        executors: Mapping[str, ExecutorProgram],
        routers: Mapping[str, RouterProgram],
        operator: OperatorProgram,
        witness: Witness,
    ) -> None:
        self._nodes = nodes
        self._executors = executors
        self._routers = routers
        self._operator = operator
        self._witness = witness
        self.visitor: Visitor | None = None
        """Set in an open namespace."""

    def leader(self) -> Node | None:
        """Return the leader, or None unless exactly one node considers itself leader."""
        leaders = [p.node for p in self._nodes.values() if p.node and p.node.leader.is_leading]
        return leaders[0] if len(leaders) == 1 else None

    def highest_term(self) -> int:
        """Return the highest term among running nodes."""
        nodes = [place.node for place in self._nodes.values() if place.node]
        return max((node.consensus.status().term for node in nodes), default=0)

    def namespace(self) -> NamespaceState | None:
        """Return the leader's copy of the namespace."""
        leader = self.leader()
        return None if leader is None else leader.store.state.namespaces.get(NAMESPACE)

    def lacks(self) -> str | None:
        """Return why the system has not converged, or None if it has."""
        if not self._operator.is_undone:
            return "the operator has not reverted its actions"
        if self.leader() is None:
            return "there is not one leader"
        if not all(place.is_admitted for place in self._nodes.values() if place.is_member):
            return "a node is not admitted"
        if (namespace := self.namespace()) is None:
            return "there is no namespace"
        return (
            self._lacks_owners(namespace)
            or self._lacks_agreement(namespace)
            or self._lacks_retirements(namespace)
        )

    def _lacks_retirements(self, namespace: NamespaceState) -> str | None:
        if self.visitor is None:
            return None
        if not self.visitor.is_done:
            return "a key was not served again"
        keys = sorted(namespace.shards)
        return None if keys == [DECLARED] else f"the remaining shards are {keys}"

    def may_wait(self, _shard: Shard, /) -> bool:
        """Whether a converged system may leave this shard without an owner."""
        return False

    def _lacks_owners(self, namespace: NamespaceState) -> str | None:
        if set(namespace.executors) != set(self._executors):
            return f"executors {sorted(namespace.executors)}"
        acting = self._witness.acting()
        for key, shard in sorted(namespace.shards.items()):
            if key in namespace.in_flight:
                return f"the handoff of {key} is open: {shard}"
            if shard.executor is None:
                if self.may_wait(shard):
                    continue
                return f"{key} has no owner: {shard}"
            if acting.get(key) != (shard.executor, shard.epoch):
                return f"{key} runs as {acting.get(key)}, not as {shard}"
        return None

    def _lacks_agreement(self, namespace: NamespaceState) -> str | None:
        applied = {
            place.node.consensus.status().applied_index
            for place in self._nodes.values()
            if place.node
        }
        if len(applied) != 1:
            return f"nodes are at {sorted(applied)}"
        owners = {key: (s.executor, s.epoch) for key, s in namespace.shards.items() if s.executor}
        for program in self._routers.values():
            router = program.router
            table = (
                {}
                if router is None
                else {k: (o.executor, o.epoch) for k, o in router.owners().items()}
            )
            if table != owners:
                return f"the table of {program.name} is another one"
        return None

    def judge(self, faults: Iterable[str]) -> None:
        """Check that all nodes have the same final state and that no alarm was false."""
        digests = {
            place.node.store._machine.digest() for place in self._nodes.values() if place.node
        }
        if len(digests) != 1:
            self._witness.fail("the states differ at one index")
        namespace = self.namespace()
        alarm = namespace and false_alarm(namespace, faults, self._witness.late_stops)
        if alarm:
            self._witness.fail(alarm)
