"""Each due time of a scheduled job runs once under the simulator's faults."""

import pytest

from shard_coordinator.executor.jobs.records import JobRecords
from tests.sim.system.scheduled import JobScenario

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize("seed", range(3))
def test_a_sample_of_seeds_breaks_no_invariant(seed):
    scenario = JobScenario(seed)
    assert scenario.run().violation is None, f"python -m tests.sim --scope scheduled --seeds {seed}"
    assert len(scenario.done) > len(scenario.keys)


def test_a_release_before_its_records_are_written_is_caught(monkeypatch):
    monkeypatch.setattr(JobRecords, "unwritten_keys", lambda _: ())
    assert any("repeats" in (JobScenario(seed).run().violation or "") for seed in range(10))
