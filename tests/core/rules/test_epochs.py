"""Raising epochs above those of a previous cluster, which fenced stores may have seen.

`RaiseEpochFloor` makes all later epochs higher than a given number. `ReissueEpochs` then gives
running shards new epochs without moving them. A cluster derives its first epoch from the clock, and
`epoch_ceiling` is the highest epoch that any cluster can have issued by a given time.

An outcome's `count` is the number of shards that the command affected.
"""

from coordinator.core import commands
from coordinator.core.commands import Reason
from coordinator.core.model.events import EventKind
from coordinator.core.model.types import EPOCH_SHIFT_BITS
from coordinator.core.state.claims import EPOCH_MARGIN, epoch_ceiling, recovery_base
from tests.core.builders import (
    apply_ok,
    epoch_of,
    expect_refusal,
    namespace_of,
    owners_by_key,
    start_handoff,
    state_with,
)
from tests.core.command_builders import NS

FLOOR = 1 << 30


def reissue_command(*keys):
    return commands.ReissueEpochs(namespace=NS, keys=keys, above=FLOOR, at_ms=1)


def test_the_floor_only_rises_and_is_recorded_once():
    state = state_with(executors=2, shards=2)
    for above in (FLOOR, FLOOR, 5):
        apply_ok(state, commands.RaiseEpochFloor(above=above, at_ms=1, by="ops"))
        assert state.next_epoch == FLOOR + 1
    events = [e for e in namespace_of(state).events if e.kind is EventKind.EPOCH_FLOOR_RAISED]
    assert [(e.by, e.detail) for e in events] == [("ops", f"above {FLOOR}")]


def test_a_floor_far_ahead_of_the_clock_is_refused():
    state = state_with(executors=2, shards=2)
    command = commands.RaiseEpochFloor(above=epoch_ceiling(at_ms=1) + 1, at_ms=1)
    assert "correct the clock" in expect_refusal(state, command).detail
    # A dry run refuses it too.
    assert state.check(command).reason is Reason.INVALID


def test_running_shards_get_one_new_epoch_in_place_and_releasing_ones_none():
    state = state_with(executors=2, shards=2)
    start_handoff(state, "0", target="e2")
    before = owners_by_key(state)
    assert apply_ok(state, reissue_command("1")).count == 0  # the floor is not raised yet
    apply_ok(state, commands.RaiseEpochFloor(above=FLOOR, at_ms=1))
    # Shard 0 is being released, and the repeated and unknown keys are skipped.
    assert apply_ok(state, reissue_command("0", "1", "1", "missing")).count == 1
    assert epoch_of(state, "0") < FLOOR < epoch_of(state, "1")
    assert owners_by_key(state) == before


def test_a_recovery_skips_lost_epochs_even_if_the_clock_went_back():
    """`recovery_base` chooses the first epoch after a loss from the clock and the counter."""
    epochs_per_s = 1 << EPOCH_SHIFT_BITS
    # A clock that is behind the surviving counter is ignored, and a safety margin is skipped.
    clock_behind = FLOOR - 600 * epochs_per_s
    assert recovery_base(clock_behind, next_epoch=FLOOR) == FLOOR + EPOCH_MARGIN
    clock_ahead = FLOOR + 5 * epochs_per_s
    assert recovery_base(clock_ahead, next_epoch=FLOOR) == clock_ahead
