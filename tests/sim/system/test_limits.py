"""Pools and ceilings hold under faults, and each of the two checks can fail."""

import pytest

from coordinator.core.model.eligibility import Room
from coordinator.core.tracking.limits import UnassignedShards
from tests.sim.system.limits import run_seed

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize("seed", range(3))
def test_limits_hold(seed):
    assert run_seed(seed).violation is None


def test_ignored_limits_are_detected(monkeypatch):
    monkeypatch.setattr(Room, "obstacle", lambda *_: None)
    assert any("against" in (run_seed(seed).violation or "") for seed in range(5))


def test_needless_waiting_is_detected(monkeypatch):
    monkeypatch.setattr(UnassignedShards, "up_to", lambda *_: iter(()))
    assert "has room" in run_seed(0, only=()).violation
