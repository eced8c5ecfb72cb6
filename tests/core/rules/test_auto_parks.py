"""Automatic parks of poison shards are distinguished from an operator's parks.

The leader retries only its own parks, which it makes with `ParkPoison`. `cmd.park` is an operator's
park. No stored field says who parked a shard, so `Shard.is_auto_parked` has to infer it.

An operator's park normally leaves the shard with the cause OPERATOR. If the owner dies or leaves
before it has stopped the shard, the cause does not show who parked it. The park then counts as
automatic only if it has the note that the leader writes for the shard's strikes, `poison_note`.
"""

from dataclasses import replace

import pytest

from coordinator.core.commands import ParkPoison
from coordinator.core.model.shard import ShardState, Strike, StrikeKind, poison_note
from coordinator.core.state_machine import ClusterState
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


def state_after_failed_start() -> ClusterState:
    """Shard 0 is unassigned and has one strike, because it failed to start on e1."""
    state = state_with(executors=3, shards=12)
    report_failed_start(state, "e1")
    return state


def report_failed_start(state: ClusterState, executor: str) -> None:
    apply_ok(state, cmd.acknowledge(executor, failed=[("0", epoch_of(state, "0"))]))


def test_the_note_of_an_automatic_park_keeps_the_wording_of_earlier_releases():
    """Stored notes are compared with this text, so it must not change."""
    strikes = [Strike(kind=kind, executor="a", at_ms=0) for kind in StrikeKind]
    assert poison_note(strikes) == (
        "poison: present at 1 crashes of its executor and 1 failed starts,"
        " last at a (crash), a (failed start)"
    )


def test_an_operators_park_replaces_an_automatic_one_only_if_the_command_says_so():
    state = state_after_failed_start()
    apply_ok(state, ParkPoison(namespace=NS, key="0", strikes=1, note="poison", at_ms=0))
    # Log entries of earlier releases lack `replaces_auto_park`, and must keep their old effect.
    apply_ok(state, cmd.park("0", note="mine"))
    assert shard_record(state, "0").is_auto_parked
    apply_ok(state, replace(cmd.park("0", note="mine"), replaces_auto_park=True))
    assert not shard_record(state, "0").is_auto_parked
    assert shard_record(state, "0").state == ShardState.PARKED
    assert shard_record(state, "0").note == "mine"


@pytest.mark.parametrize("owner_behaviour", ["no owner", "releases", "crashes", "fails to start"])
def test_an_operators_park_with_the_leaders_note_is_not_automatic(owner_behaviour):
    """A crash hides the park's cause, but adds a strike, so the copied note no longer matches."""
    state = state_after_failed_start()
    if owner_behaviour != "no owner":
        assign_shards(state, ("0", "e2"))
    apply_ok(state, cmd.park("0", note=poison_note(shard_record(state, "0").strikes)))
    match owner_behaviour:
        case "releases":
            acknowledge_release(state, "0")
        case "crashes":
            apply_ok(state, replace(cmd.close_incarnation("e2"), is_crash=True))
        case "fails to start":
            report_failed_start(state, "e2")
    assert shard_record(state, "0").state is ShardState.PARKED
    assert not shard_record(state, "0").is_auto_parked
