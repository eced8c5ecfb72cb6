"""The linearizability check catches two injected bugs that the log invariants miss."""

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


def found(seeds):
    """Return the first failure. Tries several seeds, because code changes alter their runs."""
    return next((what for seed in seeds if (what := run_seed(seed).what) is not None), None)


def test_read_without_quorum_confirmation_is_detected(monkeypatch):
    def look_up(node, read, told):
        has_space = "s" in node.machine.registry.state.namespaces
        if node.raft.engine.is_leader and has_space:
            told("done", read(node.machine))
        else:
            told("refused", node.raft.leader)

    monkeypatch.setattr(SimNode, "look_up", look_up)
    what = found((12, 44))
    assert what is not None
    assert "is not linearizable" in what
    assert "read(None)" in what


def test_forgotten_idempotency_key_is_detected(monkeypatch):
    monkeypatch.setattr(ClusterState, "_stored_outcome", lambda _state, _once: None)
    what = found(range(9, 30))
    assert what is not None
    assert "is not linearizable" in what
