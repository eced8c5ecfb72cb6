"""The consensus simulation's linearizability check catches bugs that the log invariants miss.

Each test injects one bug, runs seeds of random faults, and expects the history of the simulated
clients to be rejected.

The clients read and write pins, drains and owners. `run_seed(seed).violation` describes the first
failed check of a run, or is None. `SimNode.look_up` serves their reads, and answers with ("done",
result) or ("refused", the leader's name).
"""

import logging

import pytest

from coordinator.core.state_machine import ClusterState
from tests.sim.consensus import run_seed
from tests.sim.node import SimNode


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def find_violation(seeds):
    """Return the first failure. Tries several seeds, because code changes alter their runs."""
    return next(
        (violation for seed in seeds if (violation := run_seed(seed).violation) is not None), None
    )


def test_read_without_quorum_confirmation_is_detected(monkeypatch):
    def look_up(node, read, callback):
        """Serve a read from any node that believes that it leads, without asking a majority."""
        has_namespace = "s" in node.machine.registry.state.namespaces  # the clients' namespace
        if node.raft.engine.is_leader and has_namespace:
            callback("done", read(node.machine))
        else:
            callback("refused", node.raft.leader)

    monkeypatch.setattr(SimNode, "look_up", look_up)
    violation = find_violation((12, 44))
    assert violation is not None
    assert "is not linearizable" in violation
    assert "read(None)" in violation  # the offending operation is a read


def test_forgotten_idempotency_key_is_detected(monkeypatch):
    # A retried write is now applied a second time.
    monkeypatch.setattr(ClusterState, "_stored_outcome", lambda _state, _once: None)
    violation = find_violation(range(9, 30))
    assert violation is not None
    assert "is not linearizable" in violation
