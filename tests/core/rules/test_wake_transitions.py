"""The table of a wake's transitions says truly where each event leads."""

from itertools import product

import pytest

from coordinator.core.model.wake_transitions import (
    TRANSITIONS,
    WakeEvent,
    WakeState,
    after,
    state_of,
)
from coordinator.core.model.wakes import Wake

NOW_MS = 100
FINAL = [Wake(at_ms, repeats=repeats) for at_ms in (1, 2 * NOW_MS) for repeats in (0, 3)]
KEYS = [
    *product([None, *FINAL], [False, True]),
    *((wake.replace(is_final=False), True) for wake in [Wake(None), *FINAL]),
]
"""Each is a record, and whether the key has a shard."""
HAS_SHARD_AFTER = {WakeEvent.SHARD_CREATED: True, WakeEvent.SHARD_DELETED: False}
MAY_REMOVE = {WakeEvent.ANSWERED, WakeEvent.CANCELLED, WakeEvent.USED_UP}


def outcomes(event):
    """Yield the state before the event, the record before, and the record and state after it."""
    needs_shard = event in (WakeEvent.END_REPORTED, WakeEvent.OWNER_LEFT)
    answers = [Wake(5), Wake(None)] if event is WakeEvent.ANSWERED else [Wake(5)]
    for (wake, has_shard), given in product(KEYS, answers):
        if has_shard or not needs_shard:
            new = after(event, wake, has_shard=has_shard, given=given, now_ms=NOW_MS)
            state = state_of(new, has_shard=HAS_SHARD_AFTER.get(event, has_shard))
            yield state_of(wake, has_shard=has_shard), wake, new, state


@pytest.mark.parametrize("event", WakeEvent)
def test_an_event_leads_to_its_states_and_otherwise_changes_nothing(event):
    row, reached = TRANSITIONS[event], set()
    for state, wake, new, next_state in outcomes(event):
        if state in row.before:
            reached.add(next_state)
        else:
            assert new is wake
    assert reached <= row.after
    assert reached | {WakeState.NONE} >= row.after  # the last repeat is not among these keys


@pytest.mark.parametrize("event", [one for one in WakeEvent if one not in MAY_REMOVE])
def test_no_other_event_removes_a_wake(event):
    assert all(new and new.at_ms for _, wake, new, _ in outcomes(event) if wake and wake.at_ms)
