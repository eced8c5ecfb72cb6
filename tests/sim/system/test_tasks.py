"""Tenants from a table keep running, once each, through failing tasks, hung starts and bad lists.

The last test plants bugs to show that the checks can fail.
"""

from collections import Counter
from dataclasses import replace

import pytest

from coordinator.core.model.events import EventKind
from shard_coordinator.executor.key_lists import complete, holds
from shard_coordinator.executor.shards import shard_run, slow_starts
from tests.sim.faults import Event
from tests.sim.system.scripted import BASE_CONFIG, logged_event_kinds
from tests.sim.system.tasks import SHORT_WAITS, TaskScenario

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

WITH_TASKS, WITH_CALLBACKS = 0, 1  # seeds


def scripted(seed, kind, *, at_s=6.0, for_s=8.0, **config):
    """A run with one tenant fault, of shard "0" or executor e1 if it needs either."""
    scenario = TaskScenario(seed, only=(), config=replace(BASE_CONFIG, **config))
    scenario.script = [Event(0, at_s, kind, ("e1",), for_s, fraction=0.0)]
    return scenario


def test_a_sample_of_seeds_breaks_no_invariant():
    counts = Counter()
    for seed in (2, 6, 7):
        scenario = TaskScenario(seed)
        assert scenario.run().violation is None, f"python -m tests.sim --scope tasks --seeds {seed}"
        counts += scenario.tenants.counts
    assert counts.keys() >= {"fail_tenant", "hang_starts", "empty_list", "removals"}


@pytest.mark.parametrize(
    ("kind", "does_move"), [("fail_tenant", True), ("fail_host", True), ("fail_database", False)]
)
def test_a_failing_task_moves_only_if_that_can_help(kind, does_move):
    # Enough shards for each executor, or some would move to it as tests.
    scenario = scripted(WITH_TASKS, kind, poison_threshold=3, shards=15)
    scenario.script.insert(0, Event(1, 3.0, "transfer_leadership", ("n2",), 1.0, fraction=0.0))
    assert scenario.run().violation is None
    assert scenario.tenants.counts[kind] > 3
    assert (EventKind.START_FAILED in logged_event_kinds(scenario)) == does_move


def test_a_key_runs_only_where_it_is_listed_through_an_election():
    scenario = scripted(WITH_TASKS, "transfer_leadership")
    *others, lister = scenario.executors
    key, owners = scenario.tenants.changing[0], []
    scenario.script = [
        *(Event(0, 0.0, "hide_key", (name,), 1e6, fraction=0.0) for name in others),
        Event(1, 8.0, "transfer_leadership", ("n2",), 1.0, fraction=0.0),
    ]

    def observe():
        owners.append(scenario.checker.acting_owners().get(key))
        assert not [name for name in others if (name, key) in scenario.tenants.started]

    for at_s in (7.5, 14.0):
        scenario.world.call_at(at_s, observe)
    assert scenario.run().violation is None
    assert owners[0] == owners[1]
    assert owners[0][0] == lister


@pytest.mark.parametrize("frees_slot", [True, False])
def test_hung_starts_keep_no_other_tenant_down(monkeypatch, frees_slot):
    if not frees_slot:  # shows that the hung starts are in the way
        monkeypatch.setitem(SHORT_WAITS, slow_starts, {"SLOW_START_S": 1e6})
    scenario = scripted(WITH_CALLBACKS, "hang_starts", at_s=0.0, for_s=20.0, concurrent_callbacks=1)
    running = set()
    scenario.world.call_at(14.0, lambda: running.update(scenario.checker.acting_owners()))
    scenario.tenants.changing = scenario.keys[:2]  # the first to start
    violation = scenario.run().violation
    assert (violation is None and running == set(scenario.keys[2:])) == frees_slot


async def _never(*_):
    pass


@pytest.mark.parametrize(
    ("kind", "bug", "violation"),
    [
        ("fail_database", (shard_run.ShardRun, "_start_again", _never), "runs as None"),
        ("empty_list", (holds, "is_mass_removal", lambda *_, **__: False), "is in the table"),
        ("change_version", (complete.CompleteList, "_restart_updated", lambda *_: None), "old"),
    ],
    ids=["no restart", "no hold of a mass removal", "no restart for a version"],
)
def test_a_planted_bug_is_detected(monkeypatch, kind, bug, violation):
    monkeypatch.setattr(*bug)
    assert violation in scripted(WITH_TASKS, kind).run().violation
