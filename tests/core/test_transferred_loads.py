"""An import or a restore can seed the leader's smoothed loads, which reports then correct.

An *import* adds shards from a file with estimated loads, and a *restore* brings back the loads
saved in a backup. `seed_loads` takes (key, load, weight) rows, where the weight says how much
evidence the load rests on. The tracker averages the executors' reports over `horizon_s`.
"""

import pytest

from coordinator.core.tracking.loads.checkpoint import REQUEST_DELAY_S
from coordinator.core.tracking.loads.seeding import seed_loads
from coordinator.core.tracking.loads.tracker import LoadTracker
from tests.core.builders import namespace_of, state_with, state_without_executors
from tests.core.controller_world import World

REPORTED_LOAD = 0.1
SAVED_LOAD = 1.0


def new_tracker() -> LoadTracker:
    return LoadTracker(horizon_s=3600.0, interval_s=2.0)


def test_an_imported_load_is_replaced_by_a_later_import_or_by_the_first_report():
    loads, namespace = new_tracker(), namespace_of(state_without_executors(shards=1))
    weight = 0.0  # an imported load is only an estimate
    for load in (7.0, 5000.0):
        seed_loads(namespace, loads, [("0", load, weight)], now=0.0, age_s=0.0)
        assert loads.smoothed("0") == load
    loads.record_loads("e1", {"0": REPORTED_LOAD}, owned=["0"], now=1.0)
    assert loads.smoothed("0") == pytest.approx(REPORTED_LOAD, abs=1e-4)


@pytest.mark.parametrize(
    ("backup_age_s", "expected_load"), [(0.0, SAVED_LOAD), (86_400.0, REPORTED_LOAD)]
)
def test_a_saved_load_outweighs_one_report_only_if_it_is_recent(backup_age_s, expected_load):
    loads, namespace = new_tracker(), namespace_of(state_with(executors=1, shards=1))
    loads.record_loads("e1", {"0": REPORTED_LOAD}, owned=["0"], now=1.0)
    weight = 0.5
    backup = [("0", SAVED_LOAD, weight)]
    seed_loads(namespace, loads, backup, now=1.0, age_s=backup_age_s)
    assert loads.smoothed("0") == pytest.approx(expected_load, abs=0.01)
    # Seeding the same loads again changes nothing.
    before = loads.entries(["0"])
    seed_loads(namespace, loads, backup, now=1.0, age_s=backup_age_s)
    assert loads.entries(["0"]) == before


def test_a_requested_load_checkpoint_starts_soon_unless_one_is_being_written():
    """A checkpoint replicates the smoothed loads, so that a new leader has the seeded ones too."""
    checkpoint = World().soft_state.checkpoint
    checkpoint.request(now=100.0)
    assert checkpoint.next_at == 100.0 + REQUEST_DELAY_S
    # `writing` holds the remaining chunks while a checkpoint is being written.
    checkpoint.writing = iter(())
    checkpoint.request(now=0.0)  # early enough to bring `next_at` forward, were it not ignored
    assert checkpoint.next_at == 100.0 + REQUEST_DELAY_S
