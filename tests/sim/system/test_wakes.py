"""Under the simulator's faults, no wake is lost, and no idle end strands accepted work."""

from dataclasses import replace

import pytest

from coordinator.core.rules import wakes
from shard_coordinator.executor.shards.idle_ends import IdleEnds, _Answer
from tests.sim.system.wakes import WakeScenario

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("no_logging")]

WITH_WAKES, WITHOUT_WAKES = range(0, 20, 2), range(1, 20, 2)


def is_work_lost(seeds):
    return any("is never done" in (WakeScenario(seed).run().violation or "") for seed in seeds)


@pytest.mark.parametrize("seed", range(2))
def test_all_accepted_work_is_done(seed):
    scenario = WakeScenario(seed)
    assert scenario.run().violation is None, f"python -m tests.sim --scope wakes --seeds {seed}"
    assert scenario.done > len(scenario.keys) / 2


def test_a_wake_that_is_not_stored_is_detected(monkeypatch):
    confirm = wakes.confirm_ends

    def confirm_without_wakes(txn, executor, ends):
        confirm(txn, executor, [replace(end, wake_ms=None) for end in ends])

    monkeypatch.setattr(wakes, "confirm_ends", confirm_without_wakes)
    assert is_work_lost(WITH_WAKES)


def test_an_end_that_needs_no_confirmation_is_detected(monkeypatch):
    monkeypatch.setattr(wakes, "begin_end", lambda *_: None)
    assert is_work_lost(WITHOUT_WAKES)


def test_confirming_the_end_of_a_shard_that_was_used_again_is_detected(monkeypatch):
    note_release = IdleEnds.note_release

    def always_confirm(ends, shard):
        was_reported = shard in ends._reported_at
        note_release(ends, shard)
        if was_reported:
            ends._answers.setdefault(shard, _Answer({}, 0))

    monkeypatch.setattr(IdleEnds, "note_release", always_confirm)
    assert is_work_lost(WITHOUT_WAKES)
