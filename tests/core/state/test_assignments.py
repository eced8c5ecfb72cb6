"""A delta turns any earlier assignment set of an executor into the current one.

`assignment_log.since(executor, revision)` returns the keys of each later change, newest first, or
None if the executor needs its whole set. The log is limited to `LOGGED_KEYS_MAX` keys, and each
entry, the changes of one revision, counts as 20 keys more than it has.

An assignment is a shard's key, its epoch and what the executor must do with it.
"""

from collections import defaultdict

import pytest

from coordinator.core.state import assignments
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, namespace_of, state_with
from tests.core.random_histories import history_start_state, random_commands


def with_changes_applied(old_set, changes, namespace, executor):
    """Update an earlier set as an executor does: replace the assignments of the changed keys."""
    changed_keys = set().union(*changes)
    unchanged = [(key, epoch, duty) for key, epoch, duty in old_set if key not in changed_keys]
    delta = namespace.assignments(executor.id, executor.incarnation, changed_keys)
    return sorted(unchanged + delta)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "limit", [70, assignments.LOGGED_KEYS_MAX], ids=["at most three entries", "default"]
)
def test_deltas_match_full_sets_in_random_histories(monkeypatch, limit):
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", limit)
    non_empty_deltas = 0
    for seed in range(15):
        state = history_start_state()
        namespace = namespace_of(state)
        past_sets = defaultdict(dict)  # by incarnation, then by revision
        for command in random_commands(seed, state):
            state.apply(command)
            for executor in namespace.executors.values():
                current_set = namespace.assignments(executor.id, executor.incarnation)
                sets_by_revision = past_sets[executor.id, executor.incarnation]
                sets_by_revision[namespace.revision] = current_set
                # To save time, check only every third revision, counting back from the newest.
                for revision, old_set in list(sets_by_revision.items())[::-3]:
                    changes = namespace.assignment_log.since(executor.id, revision)
                    if changes is not None:
                        assert (
                            with_changes_applied(old_set, changes, namespace, executor)
                            == current_set
                        )
                        non_empty_deltas += bool(changes)
    assert non_empty_deltas > 100  # the histories must produce enough cases


def test_no_delta_is_offered_once_its_oldest_change_was_dropped(monkeypatch):
    # Room for two entries, so the first of the three assignments is dropped.
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", 50)
    state = state_with(executors=2, shards=4, are_placed=False)
    log, revision = namespace_of(state).assignment_log, namespace_of(state).revision
    for key in ("0", "1", "2"):
        assign_shards(state, (key, "e1"))
    assert log.since("e1", revision) is None
    assert log.since("e1", revision + 1) == [("2",), ("1",)]
    assert log.since("e2", revision) == []


def test_no_delta_is_offered_across_a_snapshot_restore_a_restart_or_a_removal():
    state = state_with(executors=2, shards=4, are_placed=False)
    namespace = namespace_of(state)
    log, revision = namespace.assignment_log, namespace.revision
    assign_shards(state, ("0", "e1"))
    assert log.since("e2", revision) == []
    restored = ClusterState.from_image(state.image())
    assert namespace_of(restored).assignment_log.since("e2", revision) is None
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    assert log.since("e2", revision) is None
    apply_ok(state, cmd.close_incarnation("e1"))
    assert log.since("e1", namespace.revision) is None


def test_the_changes_of_a_removed_executor_do_not_displace_those_of_others(monkeypatch):
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", 100)
    log = assignments.AssignmentLog()
    # Start the log of the executor "stays" at revision 0, and change its shard "a" at revision 1.
    log.restart("stays", revision=0)
    log.add(revision=1, changed={"stays": ["a"]})
    # 48 other executors each get a change and are removed. Together they would exceed the limit.
    for revision in range(2, 50):
        log.add(revision, {f"e{revision}": ["b"]})
        log.forget(f"e{revision}")
    assert log.since("stays", revision=0) == [("a",)]
