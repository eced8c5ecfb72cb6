"""When the leader loop pauses between controller steps, so that other tasks can run.

A step is represented by the tuple of its commands. One that only writes a load checkpoint is
*background* work, and is always followed by a pause. Any other step with commands is *busy*, and is
followed by a pause only after `BUSY_STEPS_MAX` in a row. An *idle* step has no commands.
"""

import pytest

from coordinator.core.commands import Command, RecordLoads, SettleLease
from coordinator.leader.loop import (
    BUSY_STEPS_MAX,
    PAUSE_MIN_S,
    count_busy_steps,
    idle_pause_s,
    is_background,
    is_pause_due,
    pause_s,
)

# Only the types of these two commands matter. Their fields are arbitrary.
CHECKPOINT: Command = RecordLoads(namespace="jobs", sweep_ms=0, number=0, chunk=b"", is_last=False)
OTHER_COMMAND: Command = SettleLease(namespace="jobs", policy_version=1)


def test_checkpoint_steps_pause_and_do_not_count_as_busy():
    assert is_background((CHECKPOINT, CHECKPOINT))
    assert is_pause_due((CHECKPOINT,), busy=0)
    assert not is_background((CHECKPOINT, OTHER_COMMAND))
    assert not is_pause_due((CHECKPOINT, OTHER_COMMAND), busy=BUSY_STEPS_MAX - 1)


def test_the_loop_pauses_after_the_maximum_number_of_busy_steps():
    assert not is_pause_due((OTHER_COMMAND,), busy=BUSY_STEPS_MAX - 1)
    assert is_pause_due((OTHER_COMMAND,), busy=BUSY_STEPS_MAX)


def test_a_checkpoint_step_and_an_idle_step_reset_the_busy_count():
    assert count_busy_steps((CHECKPOINT,), busy=BUSY_STEPS_MAX - 1) == 0
    assert count_busy_steps((), busy=BUSY_STEPS_MAX) == 0


@pytest.mark.parametrize("commands", [(OTHER_COMMAND,), (CHECKPOINT, OTHER_COMMAND)])
def test_busy_steps_in_a_row_are_counted_until_a_pause_is_due(commands):
    busy_steps = 0
    for _ in range(BUSY_STEPS_MAX):
        assert not is_pause_due(commands, busy_steps)
        busy_steps = count_busy_steps(commands, busy_steps)
    assert is_pause_due(commands, busy_steps)


def test_a_long_step_is_followed_by_a_pause_only_if_it_is_background_work():
    # A busy step is padded to PAUSE_MIN_S (10 ms). A background step pauses for as long as it took.
    assert pause_s((OTHER_COMMAND,), took_s=0.0) == PAUSE_MIN_S
    assert pause_s((OTHER_COMMAND,), took_s=0.03) == 0.0
    assert pause_s((CHECKPOINT,), took_s=0.03) == 0.03


def test_only_a_slow_idle_step_delays_the_next_and_the_delay_is_bounded():
    # No delay below 10 ms. Above, four times the duration of the step, up to 0.25 s.
    assert [idle_pause_s(step_s) for step_s in (0.005, 0.02, 3.0)] == [0.0, 0.08, 0.25]
