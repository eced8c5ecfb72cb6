"""Under the simulator's faults, no wake is lost, and no idle end strands accepted work."""

from dataclasses import replace

import pytest

from coordinator.api.handlers import heartbeat_response
from coordinator.core.model import wake_transitions
from coordinator.core.rules import wakes
from shard_coordinator.executor.shards.idle_ends import IdleEnds, _Answer
from tests.sim.faults import Event
from tests.sim.system import lines
from tests.sim.system.scripted import BASE_CONFIG
from tests.sim.system.wakes import WakeScenario

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.usefixtures("no_logging")]

WITH_WAKES, WITHOUT_WAKES = 0, 3


def run_with_late_releases(seed):
    """Return the violation of a run in which owners learn late that their shards have ended."""
    scenario = WakeScenario(seed, only=(), config=replace(BASE_CONFIG, shards=24))
    scenario.script = [
        lines.hang_polls(name, at_s=at_s, for_s=3.0)
        for at_s in (6.0, 11.0)
        for name in scenario.executors
    ]
    return scenario.run().violation


@pytest.mark.parametrize("seed", range(2))
def test_all_accepted_work_is_done(seed):
    scenario = WakeScenario(seed)
    assert scenario.run().violation is None, f"python -m tests.sim --scope wakes --seeds {seed}"
    assert scenario.done >= len(scenario.keys) / 4  # limits and rollbacks refuse requests


@pytest.mark.parametrize("seed", [WITH_WAKES, WITHOUT_WAKES])
def test_late_releases_strand_no_work(seed):
    assert run_with_late_releases(seed) is None


def test_a_wake_that_is_not_stored_is_detected(monkeypatch):
    acknowledge = wakes.acknowledge

    def confirm_without_wakes(txn, command):
        ends = tuple(replace(end, wake_ms=None) for end in command.ends)
        acknowledge(txn, replace(command, ends=ends))

    monkeypatch.setattr(wakes, "acknowledge", confirm_without_wakes)
    assert "is never done" in run_with_late_releases(WITH_WAKES)


def test_an_end_that_needs_no_confirmation_is_detected(monkeypatch):
    monkeypatch.setattr(wakes, "begin_end", lambda *_: None)
    assert "is never done" in run_with_late_releases(WITHOUT_WAKES)


def test_confirming_the_end_of_a_shard_that_was_used_again_is_detected(monkeypatch):
    note_release = IdleEnds.note_release

    def always_confirm(ends, shard):
        was_reported = shard in ends._reported_at
        note_release(ends, shard)
        if was_reported:
            ends._answers.setdefault(shard, _Answer({}, 0))

    monkeypatch.setattr(IdleEnds, "note_release", always_confirm)
    assert "is never done" in run_with_late_releases(WITHOUT_WAKES)


@pytest.mark.parametrize("is_broken", [False, True])
@pytest.mark.parametrize(
    ("kind", "module", "name", "value"),
    [
        ("roll_back", wake_transitions, "REPEATS_MAX", 0),
        ("step_clock", heartbeat_response, "keeps_wakes", lambda _app: False),
    ],
    ids=["roll_back", "step_clock"],
)
def test_a_rollback_or_a_fast_clock_strands_work_only_without_its_rule(
    kind, module, name, value, *, is_broken, monkeypatch
):
    scenario = WakeScenario(WITH_WAKES, only=(), config=replace(BASE_CONFIG, shards=24))
    names = tuple(scenario.executors if kind == "roll_back" else scenario.nodes)
    scenario.script = [Event(0, 6.0, kind, names, span_s=6.0, fraction=0.9)]
    if is_broken:
        monkeypatch.setattr(module, name, value)
    violation = scenario.run().violation
    assert "is never done" in violation if is_broken else violation is None
