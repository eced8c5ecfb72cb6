"""In an open namespace, shards end by themselves and are recreated safely under faults.

This variant of the system simulation looks up keys whose shards time out or finish. After the
faults, every shard except a declared one must end. The last two tests plant bugs to show that the
checks can fail.

`run_seed` runs one simulation, with random faults that the seed determines. Its `violation`
describes the first broken invariant, or is None. A *declared* shard is one that an operator
created, and it never times out.
"""

import pytest

from coordinator.core.rules import retirement
from shard_coordinator.ownership.activity import Activity
from tests.sim.system.ending import run_seed

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

NO_FAULTS = ()
"""As the argument `only`, selects none of the faults that a seed would inject."""


@pytest.mark.parametrize("seed", range(2))
def test_shards_end_and_are_recreated_without_a_violation(seed):
    assert run_seed(seed).violation is None


def test_deleting_a_shard_before_its_stop_is_detected(monkeypatch):
    # Retiring a shard now deletes it at once, instead of first asking its owner to stop it.
    def delete(txn, shard, *_, **__):
        txn.shards[shard.key] = None

    monkeypatch.setattr(retirement, "release_for", delete)
    # A lookup recreates the shard, which starts while its previous run is still active.
    # The violation reads "PROCESS starts SHARD ...".
    assert any(" starts " in (run_seed(seed).violation or "") for seed in range(5))


def test_a_shard_that_never_times_out_is_detected(monkeypatch):
    # Executors now never end an idle shard.
    monkeypatch.setattr(Activity, "close_if_idle", lambda *_, **__: False)
    assert "remaining shards" in run_seed(seed=0, only=NO_FAULTS).violation
