"""Checks that the simulated system converges after the faults end, whichever faults they were.

It has converged when there is one leader, every shard runs on its recorded owner, no handoff is
open, and all nodes and routers agree. The `_find_*` methods return what is still wrong, or None.

`checker.acting_owners()` gives the executor and epoch of each shard that really runs, as its
callbacks see it. `namespace.in_flight` holds the shards in a handoff. A *false alarm* is an event
that wrongly reports a shard running outside its owner (see `alarms.py`).
"""

from collections.abc import Iterable, Mapping

from coordinator.core.model.shard import Shard
from coordinator.core.state.namespace import NamespaceState
from coordinator.node import Node
from tests.sim.system.alarms import find_false_alarm
from tests.sim.system.lookups import DECLARED_KEY, LookupWorkload
from tests.sim.system.nodes import NodeHost
from tests.sim.system.ownership import OwnershipChecker
from tests.sim.system.programs import NAMESPACE, ExecutorProgram, OperatorProgram, RouterProgram


class ConvergenceChecker:
    """Inspects the whole system without advancing time."""

    def __init__(
        self,
        nodes: Mapping[str, NodeHost],
        executors: Mapping[str, ExecutorProgram],
        routers: Mapping[str, RouterProgram],
        operator: OperatorProgram,
        checker: OwnershipChecker,
    ) -> None:
        self._nodes = nodes
        self._executors = executors
        self._routers = routers
        self._operator = operator
        self._checker = checker
        self.lookups: LookupWorkload | None = None
        """Set in an open namespace: the workload whose lookups create shards that later end."""

    def _running_nodes(self) -> list[Node]:
        return [host.node for host in self._nodes.values() if host.node]

    def leader(self) -> Node | None:
        """Return the leader, or None unless exactly one node considers itself leader."""
        leaders = [node for node in self._running_nodes() if node.leader.is_leading]
        return leaders[0] if len(leaders) == 1 else None

    def highest_term(self) -> int:
        """Return the highest term among running nodes."""
        return max((node.consensus.status().term for node in self._running_nodes()), default=0)

    def namespace(self) -> NamespaceState | None:
        """Return the leader's copy of the namespace."""
        leader = self.leader()
        return None if leader is None else leader.store.state.namespaces.get(NAMESPACE)

    def unmet_condition(self) -> str | None:
        """Return why the system has not converged, or None if it has."""
        if not self._operator.has_reverted_actions:
            return "the operator has not reverted its actions"
        if self.leader() is None:
            return "there is not one leader"
        if not all(host.is_admitted for host in self._nodes.values() if host.is_member):
            return "a node is not admitted"  # it is down, or may not vote yet
        if (namespace := self.namespace()) is None:
            return "there is no namespace"
        return (
            self._find_wrong_owner(namespace)
            or self._find_disagreement(namespace)
            or self._find_remaining_shards(namespace)
        )

    def _find_remaining_shards(self, namespace: NamespaceState) -> str | None:
        """In an open namespace, every shard must have ended, except the one that was declared."""
        if self.lookups is None:
            return None
        if not self.lookups.is_done:
            return "a key was not served again"
        keys = sorted(namespace.shards)
        return None if keys == [DECLARED_KEY] else f"the remaining shards are {keys}"

    def may_stay_unassigned(self, _shard: Shard, /) -> bool:
        """Whether a converged system may leave this shard unassigned. `limits.py` overrides it."""
        return False

    def _find_wrong_owner(self, namespace: NamespaceState) -> str | None:
        if set(namespace.executors) != set(self._executors):
            return f"executors {sorted(namespace.executors)}"
        acting = self._checker.acting_owners()
        for key, shard in sorted(namespace.shards.items()):
            if key in namespace.in_flight:
                return f"the handoff of {key} is open: {shard}"
            if shard.executor is None:
                if self.may_stay_unassigned(shard):
                    continue
                return f"{key} has no owner: {shard}"
            if acting.get(key) != (shard.executor, shard.epoch):
                return f"{key} runs as {acting.get(key)}, not as {shard}"
        return None

    def _find_disagreement(self, namespace: NamespaceState) -> str | None:
        applied = {node.consensus.status().applied_index for node in self._running_nodes()}
        if len(applied) != 1:
            return f"nodes are at {sorted(applied)}"
        recorded = {
            key: (shard.executor, shard.epoch)
            for key, shard in namespace.shards.items()
            if shard.executor
        }
        for program in self._routers.values():
            table = program.router.owners() if program.router else {}
            if {key: (owner.executor, owner.epoch) for key, owner in table.items()} != recorded:
                return f"the routing table of {program.name} differs from the leader's"
        return None

    def check_final_state(self, faults: Iterable[str]) -> None:
        """Check that all nodes have the same final state and that no alarm was false.

        `faults` are the kinds of fault in this run, some of which justify an alarm.
        """
        digests = {node.store._machine.digest() for node in self._running_nodes()}
        if len(digests) != 1:
            self._checker.fail("the states differ at one index")
        namespace = self.namespace()
        alarm = namespace and find_false_alarm(namespace, faults, self._checker.late_stops)
        if alarm:
            self._checker.fail(alarm)
