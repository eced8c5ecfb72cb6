"""The consensus simulation's linearizability check catches bugs that the log invariants miss.

Each test injects one bug, runs seeds of random faults, and expects the history of the simulated
clients to be rejected. The clients read and write pins, drains and owners. A node responds to a
read with ("done", result) or ("refused", the leader's name).
"""

import pytest

from coordinator.core.state_machine import ClusterState
from tests.sim.clients import NAMESPACE
from tests.sim.consensus import run_seed
from tests.sim.node import SimNode

pytestmark = pytest.mark.usefixtures("no_logging")


def find_violation(seeds):
    """Return the first failure. Tries several seeds, because code changes alter their runs."""
    for seed in seeds:
        violation = run_seed(seed).violation
        if violation is not None:
            return violation
    return None


def test_read_without_quorum_confirmation_is_detected(monkeypatch):
    def read_unconfirmed(node, read, callback):
        """Serve a read from any node that believes that it leads, without asking a majority."""
        has_namespace = NAMESPACE in node.machine.product_machine.state.namespaces
        if node.raft.engine.is_leader and has_namespace:
            callback("done", read(node.machine))
        else:
            callback("refused", node.raft.leader)

    monkeypatch.setattr(SimNode, "read_linearizably", read_unconfirmed)
    violation = find_violation(seeds=(10,))
    assert violation is not None
    assert "is not linearizable" in violation
    assert "read(None)" in violation  # the offending operation is a read


@pytest.mark.heavy
def test_forgotten_idempotency_key_is_detected(monkeypatch):
    # A retried write is now applied a second time.
    monkeypatch.setattr(ClusterState, "_stored_outcome", lambda _state, _once: None)
    violation = find_violation(seeds=range(9, 30))
    assert violation is not None
    assert "is not linearizable" in violation
