"""The holds for wakes that are late, and for a namespace that has no room for more."""

from dataclasses import replace

import pytest

from coordinator.core.model.types import NamespaceKind
from coordinator.core.model.wakes import Wake
from coordinator.core.queries.conditions import wakes
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.controller_world import World, fast_balancing_policy
from tests.core.queries.world_queries import current_holds


def world_with_wakes(*late_s, max_shards=100):
    policy = replace(fast_balancing_policy(), max_shards=max_shards)
    world = World(executors=1, shards=2, policy=policy, kind=NamespaceKind.OPEN).run_until_settled()
    times_ms = [world.wall_ms - 1000 * seconds for seconds in late_s]
    world.namespace.load_wakes((f"k{n}", Wake(at_ms)) for n, at_ms in enumerate(times_ms))
    return world


def wake_holds(world):
    return {one.reason: one.message for one in current_holds(world) if "wakes" in one.kind}


@pytest.mark.parametrize("reason", ["wakes_queued", "wakes_lack_room", "wakes_lack_executors"])
def test_a_late_wake_is_named_with_its_cause(reason):
    world = world_with_wakes(0, 70, -5, max_shards=2 if reason == "wakes_lack_room" else 3)
    if reason == "wakes_lack_executors":
        apply_ok(world.state, cmd.cordon("e1"))
    ((found, message),) = wake_holds(world).items()
    assert found == reason
    assert message.startswith("2 sleeping key(s) are due, and 'k1' is 70 s late: ")


def test_a_short_delay_is_no_hold():
    assert wake_holds(world_with_wakes(59)) == {}
    world = world_with_wakes(-5)
    assert wakes.wake_late_s(world.namespace, world.wall_ms) == 0


def test_a_hold_says_why_shards_stay_awake_at_the_limit(monkeypatch):
    monkeypatch.setattr(wakes, "ASLEEP_MAX", 2)
    assert wake_holds(world_with_wakes(-5)) == {}
    assert "the limit is 2" in wake_holds(world_with_wakes(-5, -5))["wakes_full"]
