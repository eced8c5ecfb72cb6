"""Automatic parks of poison shards are distinguished from an operator's parks.

The leader retries only its own parks. No stored field says who parked a shard, so
`Shard.is_auto_parked` infers it from the shard's cause, strikes and note.

`ParkPoison` is the leader's park and `park` an operator's; each stores a note with its reason.
`poison_note` is the note that the leader writes for given strikes. `fleet()` has three executors,
and e1 owns shard 0. `shard(state)` and `epoch(state)` read shard 0 unless given a key. `ack(...,
failed=...)` reports a failed start, `release` acknowledges a stop, and `close` removes an executor.
"""

from dataclasses import replace

import pytest

from coordinator.core.commands import ParkPoison
from coordinator.core.model.shard import ShardState, Strike, StrikeKind, poison_note
from tests.core.builders import NS, ack, applied, assign, close, epoch, fleet, park, release, shard


def failed_once():
    """A fleet in which shard 0 is unassigned after one failed start."""
    state = fleet()
    applied(state, ack(shard(state).executor, failed=[("0", epoch(state))]))
    return state


def test_the_note_of_an_automatic_park_keeps_the_wording_of_earlier_releases():
    """Stored notes are compared with this text, so it must not change."""
    strikes = [Strike(kind=kind, executor="a", at_ms=0) for kind in StrikeKind]
    assert poison_note(strikes) == (
        "poison: present at 1 crashes of its executor and 1 failed starts,"
        " last at a (crash), a (failed start)"
    )


def test_an_operators_park_replaces_an_automatic_one_only_if_the_command_says_so():
    state = failed_once()
    applied(state, ParkPoison(namespace=NS, key="0", strikes=1, note="poison", at_ms=0))
    # Log entries written before storage format 2 lack `replaces_auto_park`.
    applied(state, park("0", "mine"))
    assert shard(state).is_auto_parked
    applied(state, replace(park("0", "mine"), replaces_auto_park=True))
    assert not shard(state).is_auto_parked
    assert (shard(state).state, shard(state).note) == (ShardState.PARKED, "mine")


@pytest.mark.parametrize("owner", [None, "releases", "crashes", "fails"])
def test_an_operators_park_with_the_leaders_note_is_not_automatic(owner):
    """`owner` is what the shard's owner does after the park, or None if the shard has no owner."""
    state = failed_once()
    if owner:
        assign(state, ("0", "e2"))
    applied(state, park("0", poison_note(shard(state).strikes)))
    if owner == "releases":
        release(state)
    elif owner == "crashes":
        applied(state, replace(close("e2"), is_crash=True))
    elif owner == "fails":
        applied(state, ack("e2", failed=[("0", epoch(state))]))
    assert shard(state).state is ShardState.PARKED
    assert not shard(state).is_auto_parked
