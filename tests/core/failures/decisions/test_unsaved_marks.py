"""An executor's overdue changes are reported as lost also after an election or an eviction."""

import pytest

from coordinator.core import commands
from coordinator.core.model.events import EventKind
from coordinator.core.model.types import CloseCause
from coordinator.core.ownership.decisions.membership import close_command
from coordinator.core.placement.fleet_summary import build_fleet
from tests.core.failures.decisions.cut_off_worlds import set_failing, set_working, stored_world


@pytest.fixture
def world():
    """`a0` has had unsaved changes for 15 s."""
    world = stored_world()
    set_failing(world, world.executors)
    set_failing(world, ["a0"], has_unsaved=True)
    return world.run_for(seconds=15)


def reported_shards(world):
    events = world.run_for(seconds=40).namespace.events.rare
    return [event.shard for event in events if event.kind is EventKind.STOP_FAILED]


def close_now(world, cause):
    namespace, soft = world.namespace, world.soft_state
    fleet, record = build_fleet(namespace, soft, world.now), namespace.executors["a0"]
    world.crash("a0")
    command = close_command(namespace, soft, fleet, record, cause=cause, now=world.now, at_ms=1)
    world.controller.record_outcome(command, world.apply_command(command), world.state, world.now)


@pytest.mark.parametrize("successor", [None, "waits", "has proof"])
def test_leaders_that_never_heard_the_crashed_executor_report_it_once(world, successor):
    keys = sorted(world.keys_owned_by("a0"))
    world.crash("a0")
    world.elect_leader()
    if successor:
        set_working(world, ["a0"])
        world.executors["a0"].restart(is_proven_dead=successor == "has proof")
    world.run_for(seconds=2).elect_leader()
    assert reported_shards(world) == keys
    assert world.namespace.info.unsaved == ()


def test_a_forced_eviction_reports_the_loss(world):
    keys = sorted(world.keys_owned_by("a0"))
    close_now(world, CloseCause.EVICTED)
    assert reported_shards(world) == keys


def test_a_new_leader_drops_the_mark_of_an_executor_that_has_left(world):
    close_now(world, CloseCause.LEFT)
    world.elect_leader()
    assert reported_shards(world) == []
    assert world.namespace.info.unsaved == ()


@pytest.mark.parametrize("elects_first", [False, True])
def test_changes_that_were_saved_before_the_crash_are_no_loss(world, elects_first):
    if elects_first:
        world.elect_leader()
    set_working(world, world.executors)
    world.run_for(seconds=5).crash("a0")
    world.elect_leader()
    assert reported_shards(world) == []


def test_a_lasting_outage_is_replicated_once_and_not_as_a_loss(world):
    world.run_for(seconds=30).elect_leader()
    assert reported_shards(world) == []
    assert len(world.leader_commands(commands.MarkUnsaved)) == 1


def test_an_ordinary_exit_needs_no_mark_and_thus_no_new_format():
    world = stored_world()
    world.stop_and_leave("a0")
    assert world.run_for(seconds=10).leader_commands(commands.MarkUnsaved) == []
