"""Drains and cordons of a zone apply to every executor in it.

`applied` applies a command and asserts that it succeeds. `FINISH` marks the drain of zone "eu" as
finished, and has a `count` of 0 while the zone still has shards.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands as c
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import TargetKind
from coordinator.store.codec import FORMATS, NotReadableYetError
from tests.core.builders import (
    AT_MS,
    NS,
    applied,
    assign,
    cordon,
    drain,
    empty,
    join,
    leave_for_restart,
    namespace_of,
    release,
    start,
    uncordon,
    undrain,
)

ZONE = TargetKind.ZONE
FINISH = c.FinishDrains(namespace=NS, targets=((ZONE, "eu"),), at_ms=AT_MS)


@pytest.fixture
def state():
    """e1 is in zone "eu" and owns the only shard. e2 is in "us", on a host that is named "eu"."""
    state = empty(shards=1, policy=Policy())
    applied(state, join("e1", zone="eu"))
    applied(state, join("e2", zone="us", host="eu"))
    assign(state, ("0", "e1"))
    return state


def statuses(state):
    """The status of each executor, in the order e1, e2, e3."""
    return [
        namespace_of(state).status_of(record) for record in namespace_of(state).executors.values()
    ]


def last_event(state):
    return list(namespace_of(state).events)[-1]


def test_drain_covers_present_and_future_executors(state):
    applied(state, drain("eu", ZONE))
    # e3 joins the drained zone. It has no shards, so it is drained at once.
    applied(state, join("e3", zone="eu"))
    assert statuses(state) == ["draining", "active", "drained"]
    assert applied(state, FINISH).count == 0
    # Hand e1's shard to e2, which empties the zone.
    start(state, "0", "e2")
    release(state)
    assert applied(state, FINISH).count == 1
    event = last_event(state)
    # The drain's final event names only the zone, and counts the one shard that left it.
    assert (event.zone, event.host, event.executor, event.count) == ("eu", None, None, 1)


def test_undo_ignores_later_actions_on_other_zones(state):
    applied(state, cordon("eu", ZONE))
    first = last_event(state)
    applied(state, cordon("us", ZONE))
    applied(state, c.UndoAction(namespace=NS, event=first.id, by="ops", reason="", at_ms=AT_MS))
    assert statuses(state) == ["active", "cordoned"]


def test_cordon_expires(state):
    applied(state, replace(cordon("eu", ZONE), until_ms=AT_MS + 1))
    assert statuses(state) == ["cordoned", "active"]
    applied(state, c.ExpireActions(namespace=NS, at_ms=AT_MS + 1))
    assert statuses(state) == ["active", "active"]
    assert last_event(state).zone == "eu"


def test_drain_frees_reserved_shards(state):
    # e1 leaves for an announced restart, so its shard is reserved and not free (`placeable`).
    leave_for_restart(state, "e1")
    assert not namespace_of(state).placeable
    applied(state, drain("eu", ZONE))
    assert list(namespace_of(state).placeable) == ["0"]


@pytest.mark.parametrize("build", [drain, undrain, cordon, uncordon])
def test_only_zone_actions_need_format_2(build):
    """An entry is written in the oldest storage format that can hold it, which `decode` returns."""
    host, zone = build("eu", TargetKind.HOST), build("eu", ZONE)
    assert FORMATS.decode(FORMATS.encode(host, readable=2)) == (1, host)
    assert FORMATS.decode(FORMATS.encode(zone, readable=2)) == (2, zone)
    with pytest.raises(NotReadableYetError, match="kind 'zone' needs format 2"):
        FORMATS.encode(zone, readable=1)
