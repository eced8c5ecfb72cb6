"""Shards end and return safely under faults, and the checks of that can fail."""

import pytest

from coordinator.core.rules import retirement
from shard_coordinator.activity import Activity
from tests.sim.system.ending import run_seed

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize("seed", range(2))
def test_shards_end_and_return(seed):
    assert run_seed(seed).violation is None


def test_deleting_a_shard_before_its_stop_is_detected(monkeypatch):
    def delete(txn, shard, *_, **__):
        txn.shards[shard.key] = None

    monkeypatch.setattr(retirement, "release_for", delete)
    assert any(" starts " in (run_seed(seed).violation or "") for seed in range(5))


def test_a_shard_that_never_times_out_is_detected(monkeypatch):
    monkeypatch.setattr(Activity, "close_if_idle", lambda *_: False)
    assert "remaining shards" in run_seed(0, only=()).violation
