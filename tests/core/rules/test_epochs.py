"""Raising epochs above those of a previous cluster, which fenced stores may have seen.

`RaiseEpochFloor` makes all later epochs higher than a given number. `ReissueEpochs` then gives
running shards new epochs without moving them. A cluster's first epoch is the clock's seconds
shifted left by 20 bits.

`fleet(executors, shards)` deals shards "0", "1", ... to e1, e2, ... in turn. `applied` and
`refused` apply a command and assert that outcome. An outcome's `count` is the number of shards
affected. `start` begins a handoff. `epoch_ceiling(at_ms)` is the highest epoch that any cluster can
have issued by that time, and `state.check` is a dry run.
"""

from coordinator.core import commands as c
from coordinator.core.model.events import EventKind
from coordinator.core.state.claims import EPOCH_MARGIN, epoch_ceiling, recovery_base
from tests.core.builders import NS, applied, epoch, fleet, namespace_of, owners, refused, start

FLOOR = 1 << 30


def reissue(*keys):
    return c.ReissueEpochs(namespace=NS, keys=keys, above=FLOOR, at_ms=1)


def test_the_floor_only_rises_and_is_recorded_once():
    state = fleet(executors=2, shards=2)
    for above in (FLOOR, FLOOR, 5):
        applied(state, c.RaiseEpochFloor(above=above, at_ms=1, by="ops"))
        assert state.next_epoch == FLOOR + 1
    events = [e for e in namespace_of(state).events if e.kind is EventKind.EPOCH_FLOOR_RAISED]
    assert [(e.by, e.detail) for e in events] == [("ops", f"above {FLOOR}")]


def test_a_floor_far_ahead_of_the_clock_is_refused():
    state, command = (
        fleet(executors=2, shards=2),
        c.RaiseEpochFloor(above=epoch_ceiling(1) + 1, at_ms=1),
    )
    assert "correct the clock" in refused(state, command).detail
    assert state.check(command).reason is c.Reason.INVALID


def test_running_shards_get_one_new_epoch_in_place_and_releasing_ones_none():
    state = fleet(executors=2, shards=2)
    start(state, "0", "e2")
    before = owners(state)
    assert applied(state, reissue("1")).count == 0  # the floor is not raised yet
    applied(state, c.RaiseEpochFloor(above=FLOOR, at_ms=1))
    # Shard 0 is being released, and the repeated and unknown keys are skipped.
    assert applied(state, reissue("0", "1", "1", "missing")).count == 1
    assert epoch(state, "0") < FLOOR < epoch(state, "1")
    assert owners(state) == before


def test_a_recovery_skips_lost_epochs_even_if_the_clock_went_back():
    """`recovery_base` is the first epoch after log entries were lost."""
    epochs_per_s = 1 << 20
    # A clock that is behind the surviving counter is ignored, and a safety margin is skipped.
    clock_behind = FLOOR - 600 * epochs_per_s
    assert recovery_base(clock_behind, next_epoch=FLOOR) == FLOOR + EPOCH_MARGIN
    clock_ahead = FLOOR + 5 * epochs_per_s
    assert recovery_base(clock_ahead, next_epoch=FLOOR) == clock_ahead
