"""A delta turns any earlier assignment set of an executor into the current one.

`assignment_log.since(executor, revision)` returns the keys of each later change, newest first, or
None if the executor needs its whole set. The log is limited to `LOGGED_KEYS_MAX` keys, and each
entry counts as 20 keys more than it has. An assignment row is (key, epoch, state).
"""

import pytest

from coordinator.core.state import assignments
from coordinator.core.state_machine import ClusterState
from tests.core.builders import applied, assign, close, fleet, join, namespace_of
from tests.core.test_properties import initial_state, walk


@pytest.mark.parametrize("limit", [70, assignments.LOGGED_KEYS_MAX])
def test_deltas_match_full_sets_in_random_histories(monkeypatch, limit):
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", limit)
    deltas = 0
    for seed in range(15):
        state, history = initial_state(), {}
        for command in walk(seed, state):
            state.apply(command)
            namespace = namespace_of(state)
            for name, record in namespace.executors.items():
                full = namespace.assignments(name, record.incarnation)
                earlier = history.setdefault((name, record.incarnation), {})
                earlier[namespace.revision] = full
                # From every third earlier revision, the changed rows plus the untouched ones must
                # give the current set.
                for revision, rows in [*earlier.items()][::-3]:
                    changes = namespace.assignment_log.since(name, revision)
                    deltas += bool(changes)
                    if changes is not None:
                        keys = {key for change in changes for key in change}
                        delta = namespace.assignments(name, record.incarnation, keys)
                        assert sorted(delta + [row for row in rows if row[0] not in keys]) == full
    assert deltas > 100  # the histories must produce enough non-empty deltas


def test_no_delta_is_offered_across_a_restart_or_beyond_the_limit(monkeypatch):
    # Room for two entries, so the first of the three assignments is dropped.
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", 50)
    state = fleet(2, 4, are_placed=False)
    log, first = namespace_of(state).assignment_log, namespace_of(state).revision
    for key in "012":
        assign(state, (key, "e1"))
    assert log.since("e1", first) is None
    assert log.since("e1", first + 1) == [("2",), ("1",)]
    # e2 has no changes. Its delta ends with a restored snapshot, or with its own restart.
    assert log.since("e2", first) == []
    assert (
        namespace_of(ClusterState.from_image(state.image())).assignment_log.since("e2", first)
        is None
    )
    applied(state, join("e2", "e2-2"))
    assert log.since("e2", first) is None
    applied(state, close("e1"))
    assert log.since("e1", namespace_of(state).revision) is None


def test_the_changes_of_a_removed_executor_do_not_displace_those_of_others(monkeypatch):
    monkeypatch.setattr(assignments, "LOGGED_KEYS_MAX", 100)
    log = assignments.AssignmentLog()
    log.restart("stays", 0)
    log.add(1, {"stays": ["a"]})
    for revision in range(2, 50):
        log.add(revision, {f"e{revision}": ["b"]})
        log.forget(f"e{revision}")
    assert log.since("stays", 0) == [("a",)]
