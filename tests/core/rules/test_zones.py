"""Drains and cordons of a zone apply to every executor in it.

`apply_ok` applies a command and asserts that it succeeds. `FINISH` marks the drain of zone "eu" as
finished, and has a `count` of 0 while the zone still has shards.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import TargetKind
from coordinator.store.codec import FORMATS, NotReadableYetError
from tests.core import command_builders as cmd
from tests.core.builders import (
    acknowledge_release,
    apply_ok,
    assign_shards,
    leave_for_restart,
    namespace_of,
    start_handoff,
    state_without_executors,
)
from tests.core.command_builders import AT_MS, NS

ZONE = TargetKind.ZONE
FINISH = commands.FinishDrains(namespace=NS, targets=((ZONE, "eu"),), at_ms=AT_MS)


@pytest.fixture
def state():
    """e1 is in zone "eu" and owns the only shard. e2 is in "us", on a host that is named "eu"."""
    state = state_without_executors(shards=1, policy=Policy())
    apply_ok(state, cmd.join("e1", zone="eu"))
    apply_ok(state, cmd.join("e2", zone="us", host="eu"))
    assign_shards(state, ("0", "e1"))
    return state


def statuses(state):
    """The status of each executor, in the order e1, e2, e3."""
    return [
        namespace_of(state).status_of(record) for record in namespace_of(state).executors.values()
    ]


def last_event(state):
    return list(namespace_of(state).events)[-1]


def test_drain_covers_present_and_future_executors(state):
    apply_ok(state, cmd.drain("eu", ZONE))
    # e3 joins the drained zone. It has no shards, so it is drained at once.
    apply_ok(state, cmd.join("e3", zone="eu"))
    assert statuses(state) == ["draining", "active", "drained"]
    assert apply_ok(state, FINISH).count == 0
    # Hand e1's shard to e2, which empties the zone.
    start_handoff(state, "0", target="e2")
    acknowledge_release(state, "0")
    assert apply_ok(state, FINISH).count == 1
    event = last_event(state)
    # The drain's final event names only the zone, and counts the one shard that left it.
    assert (event.zone, event.host, event.executor, event.count) == ("eu", None, None, 1)


def test_undo_ignores_later_actions_on_other_zones(state):
    apply_ok(state, cmd.cordon("eu", ZONE))
    first = last_event(state)
    apply_ok(state, cmd.cordon("us", ZONE))
    apply_ok(
        state, commands.UndoAction(namespace=NS, event=first.id, by="ops", reason="", at_ms=AT_MS)
    )
    assert statuses(state) == ["active", "cordoned"]


def test_cordon_expires(state):
    apply_ok(state, replace(cmd.cordon("eu", ZONE), until_ms=AT_MS + 1))
    assert statuses(state) == ["cordoned", "active"]
    apply_ok(state, commands.ExpireActions(namespace=NS, at_ms=AT_MS + 1))
    assert statuses(state) == ["active", "active"]
    assert last_event(state).zone == "eu"


def test_drain_frees_reserved_shards(state):
    # e1 leaves for an announced restart, so its shard is reserved and not free (`placeable`).
    leave_for_restart(state, "e1")
    assert not namespace_of(state).placeable
    apply_ok(state, cmd.drain("eu", ZONE))
    assert list(namespace_of(state).placeable) == ["0"]


@pytest.mark.parametrize("build", [cmd.drain, cmd.undrain, cmd.cordon, cmd.uncordon])
def test_only_zone_actions_need_format_2(build):
    """An entry is written in the oldest storage format that can hold it, which `decode` returns."""
    host, zone = build("eu", TargetKind.HOST), build("eu", ZONE)
    assert FORMATS.decode(FORMATS.encode(host, readable=2)) == (1, host)
    assert FORMATS.decode(FORMATS.encode(zone, readable=2)) == (2, zone)
    with pytest.raises(NotReadableYetError, match="kind 'zone' needs format 2"):
        FORMATS.encode(zone, readable=1)
