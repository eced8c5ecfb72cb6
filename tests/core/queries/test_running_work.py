"""The notice that running work keeps a hot executor from being relieved."""

import pytest

from coordinator.core.queries.conditions.model import Severity
from coordinator.core.queries.holds import remedy
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.controller_world import World
from tests.core.queries.world_queries import current_holds


def world_with_busy_loads(busy_loads, *, each=6, capacity=40.0):
    """Three executors with `each` shards of load 1. Some on e1 then get work, and these loads."""
    loads = {}
    world = World(shards=3 * each, load_of=lambda key: loads.get(key, 1.0))
    for executor in world.executors.values():
        executor.capacity = capacity
    world.run_until_settled().run_for(seconds=20)
    loads.update(zip(world.keys_owned_by("e1"), busy_loads, strict=False))
    world.executors["e1"].working = set(loads)
    return world.run_for(seconds=120)


def notices(world):
    holds = current_holds(world)
    return [hold for hold in holds if hold.reason == "busy" and hold.severity is not Severity.INFO]


def test_the_notice_lasts_as_long_as_the_work_and_no_pause_hides_it():
    world = world_with_busy_loads([4.0] * 6)
    world.add_executor("added").capacity = 40.0
    for _ in range(30):
        holds = current_holds(world.run_for(seconds=10))
        (notice,) = [hold for hold in holds if hold.reason in ("busy", "listening")]
        assert notice.severity is Severity.NOTICE
        assert notice.message.startswith("Executor e1 is not relieved: 6 of its shards have")
    assert "`long_polls`" in remedy("jobs", "busy")
    world.executors["e1"].working.clear()
    assert not notices(world.run_for(seconds=5))


def test_idle_shards_beside_the_busy_ones_do_not_hide_it():
    assert notices(world_with_busy_loads([9.0] * 9, each=30, capacity=150.0))


def test_shards_without_load_count_as_one_each():
    world = World(executors=1, shards=8, load_of=lambda _: None).run_until_settled()
    world.executors["e1"].working = set(world.keys_owned_by("e1"))
    assert not notices(world.run_for(seconds=5))  # they have nowhere to go
    world.add_executor("added")
    assert notices(world.run_for(seconds=60))


@pytest.mark.parametrize(
    ("busy_loads", "capacity"),
    [
        pytest.param([9.0] * 3, 40.0, id="a few long jobs"),
        pytest.param([1.0] * 6, 10.0, id="an even fleet"),
        pytest.param([30.0] + [0.1] * 5, 40.0, id="one dominant shard"),
        pytest.param([4.0] * 6, 1000.0, id="a quiet fleet"),
    ],
)
def test_work_that_needs_no_remedy_gives_no_notice(busy_loads, capacity):
    assert not notices(world_with_busy_loads(busy_loads, capacity=capacity))


@pytest.mark.parametrize("obstacle", ["pause", "pins", "cordons"])
def test_work_is_not_blamed_for_what_an_operator_prevents(obstacle):
    world = world_with_busy_loads([4.0] * 6)
    assert notices(world)
    commands = {
        "pause": [cmd.pause_balancer()],
        "pins": [cmd.pin(key, "e1") for key in world.keys_owned_by("e1")],
        "cordons": [cmd.cordon("e2"), cmd.cordon("e3")],
    }
    for command in commands[obstacle]:
        apply_ok(world.state, command)
    assert not notices(world)
