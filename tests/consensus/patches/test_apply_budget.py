"""A backlog of committed entries is applied over many steps, so that the event loop keeps running.

`Harness` runs member n1 of three on a manual clock, and the test plays n2 and n3. Its `engine` is
the Raft library's object, with the term and the log. A step stops applying once it has used
`APPLY_BUDGET_S`. It reads the clock after each batch of small entries, and after each large one.

Unless its arguments say otherwise, `receive_append` delivers entries from the leader n2 in term 1,
which follow the placeholder entry at index 1 and are not committed.
"""

from coordinator.consensus.patches.engine import APPLY_BATCH_ENTRIES, APPLY_BUDGET_S
from tests.consensus.cluster import ListMachine
from tests.consensus.harness import Harness, entry

APPLY_S = 0.001
"""The time that the state machine takes for one entry."""
ENTRIES_PER_BUDGET = round(APPLY_BUDGET_S / APPLY_S)


def follower_with_backlog(values):
    """Return a follower with a slow state machine, which has yet to apply these values."""

    class SlowMachine(ListMachine):
        def apply(self, index, payload):
            harness.now += APPLY_S
            return super().apply(index, payload)

    harness = Harness(machine=SlowMachine())
    # Index 1 is the placeholder that starts every log.
    entries = [
        entry(index=index, term=2, payload=value.encode())
        for index, value in enumerate(values, start=2)
    ]
    last_index = len(values) + 1
    harness.receive_append(term=2, entries=entries)
    harness.receive_append(term=2, prev_index=last_index, prev_term=2, commit_index=last_index)
    return harness


def step_and_count_applied(harness):
    before = len(harness.machine.values)
    harness.step()
    return len(harness.machine.values) - before


def test_a_backlog_is_applied_over_many_steps_and_in_order():
    values = [str(number) for number in range(1000)]
    harness = follower_with_backlog(values)
    while harness.engine.is_behind:
        assert 0 < step_and_count_applied(harness) <= APPLY_BATCH_ENTRIES + ENTRIES_PER_BUDGET
    assert harness.machine.values == values
    assert harness.engine.applied_index == harness.engine.commit_index == len(values) + 1


def test_the_clock_is_checked_after_each_large_entry():
    values = ["x" * 100_000] * (2 * ENTRIES_PER_BUDGET)  # fewer than one batch
    harness = follower_with_backlog(values)
    assert ENTRIES_PER_BUDGET <= step_and_count_applied(harness) < len(values)


def test_steps_in_one_loop_iteration_share_the_apply_budget():
    values = [str(number) for number in range(500)]
    harness = follower_with_backlog(values)
    scheduled_callbacks = []
    harness.engine.call_soon = scheduled_callbacks.append
    while harness.engine.is_behind:
        harness.step()
        # A second step in the same iteration applies nothing, unless it ends the backlog.
        assert step_and_count_applied(harness) == 0 or not harness.engine.is_behind
        for callback in scheduled_callbacks:  # the next iteration of the event loop
            callback()
        scheduled_callbacks.clear()
    assert harness.machine.values == values
