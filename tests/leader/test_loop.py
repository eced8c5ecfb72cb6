"""When the leader loop pauses between steps."""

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

LOADS: Command = RecordLoads(namespace="jobs", sweep_ms=0, number=0, chunk=b"", is_last=False)
OTHER: Command = SettleLease(namespace="jobs", policy_version=1)


def test_checkpoint_steps_pause_and_do_not_count_as_busy():
    assert is_background((LOADS, LOADS))
    assert is_pause_due((LOADS,), 0)
    assert not is_background((LOADS, OTHER))
    assert not is_pause_due((LOADS, OTHER), BUSY_STEPS_MAX - 1)


def test_an_always_busy_controller_pauses():
    assert not is_pause_due((OTHER,), BUSY_STEPS_MAX - 1)
    assert is_pause_due((OTHER,), BUSY_STEPS_MAX)


def test_checkpoint_steps_reset_the_busy_count():
    busy, pauses = 0, 0
    for _ in range(BUSY_STEPS_MAX):
        for commands in ((OTHER,), (OTHER,), (LOADS,)):
            busy = count_busy_steps(commands, busy)
            pauses += is_pause_due(commands, busy) and not is_background(commands)
    assert pauses == 0
    for _ in range(BUSY_STEPS_MAX):
        busy = count_busy_steps((LOADS, OTHER), busy)
    assert is_pause_due((LOADS, OTHER), busy)
    assert count_busy_steps((), busy) == 0


def test_a_long_step_is_followed_by_a_pause_only_if_it_is_background_work():
    assert [pause_s((OTHER,), took_s) for took_s in (0.0, 0.03)] == [PAUSE_MIN_S, 0.0]
    assert pause_s((LOADS,), 0.03) == 0.03


def test_only_a_slow_idle_step_delays_the_next_and_the_delay_is_bounded():
    assert [idle_pause_s(step_s) for step_s in (0.005, 0.02, 3.0)] == [0.0, 0.08, 0.25]
