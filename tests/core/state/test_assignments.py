"""A delta turns any earlier assignment set of an executor into the current one.

`assignment_log.since(executor, revision)` returns the keys of each later change, newest first, or
None if the executor needs its whole set. The log is limited to `LOGGED_KEYS_MAX` keys, and each
entry counts as 20 keys more than it has. An assignment row is (key, epoch, state).

`random_commands(seed, state)` yields a random history of commands. `assign_shards` takes (shard,
executor) pairs, `cmd.join("e2", "e2-2")` restarts e2 as a new incarnation, and `close` removes an
executor.
"""

import pytest

from coordinator.core.state import assignments
from coordinator.core.state_machine import ClusterState
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, assign_shards, namespace_of, state_with
from tests.core.random_histories import history_start_state, random_commands


@pytest.mark.parametrize("limit", [70, assignments.LOGGED_KEYS_MAX])
def test_deltas_match_full_sets_in_random_histories(monkeypatch, limit):
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", limit)
    non_empty_deltas = 0
    for seed in range(15):
        state, history = history_start_state(), {}
        for command in random_commands(seed, state):
            state.apply(command)
            namespace = namespace_of(state)
            for name, record in namespace.executors.items():
                current_rows = namespace.assignments(name, record.incarnation)
                rows_by_revision = history.setdefault((name, record.incarnation), {})
                rows_by_revision[namespace.revision] = current_rows
                # From every third earlier revision, the changed rows plus the untouched ones must
                # give the current set.
                for revision, rows in [*rows_by_revision.items()][::-3]:
                    changes = namespace.assignment_log.since(name, revision)
                    non_empty_deltas += bool(changes)
                    if changes is not None:
                        keys = {key for change in changes for key in change}
                        delta = namespace.assignments(name, record.incarnation, keys)
                        assert (
                            sorted(delta + [row for row in rows if row[0] not in keys])
                            == current_rows
                        )
    assert non_empty_deltas > 100  # the histories must produce enough non-empty deltas


def test_no_delta_is_offered_across_a_restart_or_beyond_the_limit(monkeypatch):
    # Room for two entries, so the first of the three assignments is dropped.
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", 50)
    state = state_with(executors=2, shards=4, are_placed=False)
    log, first = namespace_of(state).assignment_log, namespace_of(state).revision
    for key in "012":
        assign_shards(state, (key, "e1"))
    assert log.since("e1", first) is None
    assert log.since("e1", first + 1) == [("2",), ("1",)]
    # e2 has no changes, so its delta is empty. After a snapshot is restored, or after e2 restarts,
    # it needs its whole set.
    assert log.since("e2", first) == []
    assert (
        namespace_of(ClusterState.from_image(state.image())).assignment_log.since("e2", first)
        is None
    )
    apply_ok(state, cmd.join("e2", incarnation="e2-2"))
    assert log.since("e2", first) is None
    # A removed executor has no delta at all.
    apply_ok(state, cmd.close_incarnation("e1"))
    assert log.since("e1", namespace_of(state).revision) is None


def test_the_changes_of_a_removed_executor_do_not_displace_those_of_others(monkeypatch):
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", 100)
    log = assignments.AssignmentLog()
    # Start the log of the executor "stays" at revision 0, and change its shard "a" at revision 1.
    log.restart("stays", 0)
    log.add(1, {"stays": ["a"]})
    # 48 other executors each get a change and are removed. Together they would exceed the limit.
    for revision in range(2, 50):
        log.add(revision, {f"e{revision}": ["b"]})
        log.forget(f"e{revision}")
    assert log.since("stays", 0) == [("a",)]
