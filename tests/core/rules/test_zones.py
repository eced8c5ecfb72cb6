"""Drains and cordons of a zone apply to every executor in it.

A zone is a group of executors, such as an availability zone. Each executor names its zone when it
joins. Once a drained zone is empty, the leader marks the drain as finished with `FinishDrains`.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.types import TargetKind
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS, NotReadableYetError
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_and_get_events,
    apply_ok,
    assign_shards,
    executor_status,
    last_event,
    leave_for_restart,
    namespace_of,
    start_handoff,
    state_without_executors,
    unassigned_keys,
)
from tests.core.command_builders import AT_MS, NS

ZONE = TargetKind.ZONE


def state_with_two_zones() -> ClusterState:
    """e1 is in zone "eu" and owns the only shard, "0". e2 is in zone "us"."""
    state = state_without_executors(shards=1)
    apply_ok(state, cmd.join("e1", zone="eu"))
    # An action on the zone "eu" must not affect a host of that name.
    apply_ok(state, cmd.join("e2", zone="us", host="eu"))
    assign_shards(state, ("0", "e1"))
    return state


def status_by_executor(state: ClusterState) -> dict[str, str]:
    return {name: executor_status(state, name) for name in namespace_of(state).executors}


def test_a_drain_covers_executors_that_are_in_the_zone_or_join_it_later():
    state = state_with_two_zones()
    apply_ok(state, cmd.drain("eu", ZONE))
    apply_ok(state, cmd.join("e3", zone="eu"))
    # e1 is "draining" because it still has a shard. e3 has none.
    assert status_by_executor(state) == {"e1": "draining", "e2": "active", "e3": "drained"}


def test_a_drain_finishes_only_when_the_zone_has_no_shards():
    state = state_with_two_zones()
    apply_ok(state, cmd.drain("eu", ZONE))
    apply_ok(state, cmd.join("e3", zone="eu"))
    finish_drain = commands.FinishDrains(namespace=NS, targets=((ZONE, "eu"),), at_ms=AT_MS)
    assert apply_ok(state, finish_drain).count == 0  # the number of drains finished
    start_handoff(state, "0", target="e2")
    acknowledge_release(state, "0")
    assert apply_ok(state, finish_drain).count == 1
    # The event in the operator's log names only the zone, and counts the shards that left it.
    event = last_event(state)
    assert (event.zone, event.host, event.executor) == ("eu", None, None)
    assert event.count == 1


def test_a_cordon_can_be_undone_after_another_zone_was_cordoned():
    state = state_with_two_zones()
    (eu_cordon_event,) = apply_and_get_events(state, cmd.cordon("eu", ZONE))
    apply_ok(state, cmd.cordon("us", ZONE))
    apply_ok(state, cmd.undo(eu_cordon_event.id))
    assert status_by_executor(state) == {"e1": "active", "e2": "cordoned"}


def test_a_cordon_expires():
    state = state_with_two_zones()
    expires_ms = AT_MS + 1
    apply_ok(state, replace(cmd.cordon("eu", ZONE), until_ms=expires_ms))
    assert status_by_executor(state) == {"e1": "cordoned", "e2": "active"}
    apply_ok(state, commands.ExpireActions(namespace=NS, at_ms=expires_ms))
    assert status_by_executor(state) == {"e1": "active", "e2": "active"}
    assert last_event(state).zone == "eu"


def test_a_drain_cancels_the_reservation_of_an_executor_in_the_zone():
    state = state_with_two_zones()
    leave_for_restart(state, "e1")
    assert unassigned_keys(state) == []  # its shard is reserved
    apply_ok(state, cmd.drain("eu", ZONE))
    assert unassigned_keys(state) == ["0"]


@pytest.mark.parametrize("build_command", [cmd.drain, cmd.undrain, cmd.cordon, cmd.uncordon])
def test_a_zone_action_needs_a_newer_log_format_than_a_host_action(build_command):
    """Zones were added in format 2. `readable` is the newest format that all nodes can read."""
    host_action, zone_action = build_command("eu", TargetKind.HOST), build_command("eu", ZONE)
    for action, expected_format in ((host_action, 1), (zone_action, 2)):
        written_format, decoded = FORMATS.decode(FORMATS.encode(action, readable=2))
        assert (written_format, decoded) == (expected_format, action)
    with pytest.raises(NotReadableYetError, match="kind 'zone' needs format 2"):
        FORMATS.encode(zone_action, readable=1)
