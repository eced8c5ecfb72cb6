"""Automatic parks of poison shards are distinguished from an operator's parks.

The leader retries only its own parks. No stored field says who parked a shard, so
`Shard.is_auto_parked` infers it from the shard's cause, strikes and note.

`ParkPoison` is the leader's park and `cmd.park` an operator's; each stores a note with its reason.
`poison_note` is the note that the leader writes for given strikes. `state_with()` has three
executors, and e1 owns shard 0. `shard(state)` and `epoch(state)` read shard 0 unless given a key.
`cmd.acknowledge(..., failed=...)` reports a failed start, `release` acknowledges a stop, and
`close` removes an executor.
"""

from dataclasses import replace

import pytest

from coordinator.core.commands import ParkPoison
from coordinator.core.model.shard import ShardState, Strike, StrikeKind, poison_note
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    epoch_of,
    shard_record,
    state_with,
)
from tests.core.command_builders import NS


def failed_once():
    """A fleet in which shard 0 is unassigned after one failed start."""
    state = state_with(executors=3, shards=12)
    apply_ok(
        state,
        cmd.acknowledge(shard_record(state, "0").executor, failed=[("0", epoch_of(state, "0"))]),
    )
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
    apply_ok(state, ParkPoison(namespace=NS, key="0", strikes=1, note="poison", at_ms=0))
    # Log entries written before storage format 2 lack `replaces_auto_park`.
    apply_ok(state, cmd.park("0", note="mine"))
    assert shard_record(state, "0").is_auto_parked
    apply_ok(state, replace(cmd.park("0", note="mine"), replaces_auto_park=True))
    assert not shard_record(state, "0").is_auto_parked
    assert (shard_record(state, "0").state, shard_record(state, "0").note) == (
        ShardState.PARKED,
        "mine",
    )


@pytest.mark.parametrize("owner", [None, "releases", "crashes", "fails"])
def test_an_operators_park_with_the_leaders_note_is_not_automatic(owner):
    """`owner` is what the shard's owner does after the park, or None if the shard has no owner."""
    state = failed_once()
    if owner:
        assign_shards(state, ("0", "e2"))
    apply_ok(state, cmd.park("0", note=poison_note(shard_record(state, "0").strikes)))
    if owner == "releases":
        acknowledge_release(state, "0")
    elif owner == "crashes":
        apply_ok(state, replace(cmd.close_incarnation("e2"), is_crash=True))
    elif owner == "fails":
        apply_ok(state, cmd.acknowledge("e2", failed=[("0", epoch_of(state, "0"))]))
    assert shard_record(state, "0").state is ShardState.PARKED
    assert not shard_record(state, "0").is_auto_parked
