"""The leader records failed stops for an executor that ends before it could save."""

import pytest

from coordinator.core import commands
from coordinator.core.failures.decisions import lost_changes
from coordinator.core.model.events import EventKind, StopFailure
from tests.core.failures.decisions.cut_off_worlds import set_failing, set_working, stored_world


def world_in_outage(seconds=15):
    """Return a world in which `a0` has unsaved changes, and the shards of `a0`."""
    world = stored_world()
    set_failing(world, world.executors)
    set_failing(world, ["a0"], has_unsaved=True)
    keys = sorted(world.keys_owned_by("a0"))
    world.executors["a0"].working = {keys[0]}
    return world.run_for(seconds), keys


def failed_stops(world):
    events = world.run_for(seconds=30).namespace.events.rare
    return [event for event in events if event.kind is EventKind.STOP_FAILED]


@pytest.mark.parametrize("successor", [None, "waits", "has proof"])
def test_a_crash_with_overdue_changes_is_recorded_once_for_the_busy_shards(successor):
    world, keys = world_in_outage()
    epoch = world.epochs[keys[0]]
    world.crash("a0")
    if successor:
        set_working(world, ["a0"])
        world.executors["a0"].restart(is_proven_dead=successor == "has proof")
    (event,) = failed_stops(world)
    assert (event.executor, event.shard, event.epoch) == ("a0", keys[0], epoch)
    assert "changes that had been unsaved for 1" in event.detail
    assert world.soft_state.stats.failed_stops_total["crashed"] == 1


@pytest.mark.parametrize("unfinished", [0, 2])
def test_a_kill_during_an_exit_is_recorded_for_the_shards_that_had_not_stopped(unfinished):
    world = stored_world()
    keys, executor = sorted(world.keys_owned_by("a0"))[:unfinished], world.executors["a0"]
    executor.hangs_stopping, executor.stopping = set(keys), tuple(keys)
    executor.announce_leaving(back_within_s=60)
    world.run_for(seconds=3).crash("a0")
    events = failed_stops(world)
    assert [(event.shard, event.cause) for event in events] == [(key, "unfinished") for key in keys]
    assert world.soft_state.stats.failed_stops_total["unfinished"] == unfinished


def test_a_new_leader_learns_of_the_changes_from_one_heartbeat():
    world, _ = world_in_outage()
    world.elect_leader()
    world.run_for(seconds=4).crash("a0")
    assert len(failed_stops(world)) == 1


@pytest.mark.parametrize("shards_max", [1, 1000])
def test_all_shards_up_to_a_limit_are_named_if_none_was_busy(monkeypatch, shards_max):
    monkeypatch.setattr(lost_changes, "SHARDS_MAX", shards_max)
    world, keys = world_in_outage()
    world.executors["a0"].working = set()
    world.run_for(seconds=4).crash("a0")
    events = failed_stops(world)
    assert [event.shard for event in events] == keys[:shards_max]
    assert all(f"in up to {len(keys)} shard(s)" in event.detail for event in events)


def test_only_the_first_of_many_shards_has_the_explanation(monkeypatch):
    monkeypatch.setattr(lost_changes, "SINGLE_EVENTS_MAX", 0)
    world, keys = world_in_outage()
    world.executors["a0"].working = set()
    world.run_for(seconds=4).crash("a0")
    assert [event.shard for event in failed_stops(world) if event.detail] == keys[:1]


@pytest.mark.parametrize("report", ["current", "older epoch", "earlier outage", "not its shard"])
def test_a_shard_whose_failed_stop_was_reported_is_not_recorded_again(report):
    world, keys = world_in_outage()
    world.executors["a0"].working = set(keys[:2])
    epoch = world.epochs[keys[0]] - (report == "older epoch")
    world.soft_state.traffic.unsaved.record_failed_stops(
        world.namespace,
        "b0" if report == "not its shard" else "a0",
        [commands.FailedStop(keys[0], epoch, StopFailure.UNFINISHED, "")],
    )
    if report == "earlier outage":
        set_working(world, world.executors)
        set_failing(world.run_for(seconds=4), world.executors)
        set_failing(world, ["a0"], has_unsaved=True)
    world.run_for(seconds=15).crash("a0")
    expected = keys[1:2] if report == "current" else keys[:2]
    assert [event.shard for event in failed_stops(world)] == expected


def saves_and_then_crashes(world):
    set_working(world, world.executors)
    world.run_for(seconds=4).crash("a0")


def leaves_and_reports_for_itself(world):
    world.stop_and_leave("a0")


def another_crashes(world):
    world.crash("b0")


def misses_heartbeats_but_keeps_its_lease(world):
    world.partition("a0")
    world.run_for(seconds=4).heal_partition("a0")


@pytest.mark.parametrize(
    "event",
    [
        saves_and_then_crashes,
        leaves_and_reports_for_itself,
        another_crashes,
        misses_heartbeats_but_keeps_its_lease,
    ],
)
def test_nothing_is_recorded_without_such_a_crash(event):
    world, _ = world_in_outage()
    event(world)
    assert failed_stops(world) == []


def test_a_crash_with_only_recent_changes_is_no_failed_stop():
    world, _ = world_in_outage(seconds=5)
    world.crash("a0")
    assert failed_stops(world) == []


def test_an_executor_without_shards_has_no_failed_stop():
    world, _ = world_in_outage()
    world.add_executor("empty").unreachable_since = {}
    set_failing(world, ["empty"], has_unsaved=True)
    world.run_for(seconds=15).crash("empty")
    assert world.run_for(seconds=30).leader_commands(commands.RecordFailedStops) == []
