"""Pools and ceilings hold in the system simulation, and the checks of that can fail.

`run_seed` runs one simulation, with random faults that the seed determines. Its `violation`
describes the first broken invariant, or is None. No assignment may break a limit, and after the
faults no shard may wait while an executor has room for it. The last two tests plant a bug for each
check.
"""

import pytest

from coordinator.core.model.eligibility import Room
from coordinator.core.moves.trackers.pool_indexes import UnassignedShards
from tests.sim.system.limits import run_seed

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

NO_FAULTS = ()
"""As the argument `only`, selects none of the faults that a seed would inject."""


@pytest.mark.parametrize("seed", range(3))
def test_limits_hold(seed):
    assert run_seed(seed).violation is None


def test_ignored_limits_are_detected(monkeypatch):
    # Every executor seems able to take every shard.
    monkeypatch.setattr(Room, "obstacle", lambda *_: None)
    # The violation reads "SHARD was given to EXECUTOR against LIMIT".
    assert any("against" in (run_seed(seed).violation or "") for seed in range(5))


def test_needless_waiting_is_detected(monkeypatch):
    # Placement finds no unassigned shard.
    monkeypatch.setattr(UnassignedShards, "up_to", lambda *_: iter(()))
    assert "has room" in run_seed(seed=0, only=NO_FAULTS).violation
