"""Each fault of a namespace is a hold that needs attention, for as long as the fault lasts."""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.model.events import StopFailure
from coordinator.core.model.policy import HandoffPolicy
from coordinator.core.model.reports import TaskFailures, TrafficReport
from coordinator.core.model.types import CloseCause
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World
from tests.core.queries.findings import holds_by_name, notice, send_heartbeat, warning
from tests.core.simulated_executor import SimExecutor


def settled_world(executors=3, policy=NO_BALANCING) -> World:
    return World(executors=executors, shards=12, policy=policy).run_until_settled()


def test_shards_without_an_owner_are_a_fault_after_a_minute():
    world = settled_world(executors=1)
    world.crash("e1")
    assert not warning(world.run_for(seconds=60), "unassigned")
    assert warning(world.run_for(seconds=15), "unassigned").startswith("12 shard(s) have no owner")
    world.add_executor("e2")
    assert not warning(world.run_until_settled(), "unassigned")


def test_a_namespace_that_never_had_an_executor_has_no_fault():
    assert not warning(World(executors=0, shards=12).run_for(seconds=120), "unassigned")


def test_executors_that_all_left_cleanly_are_only_a_notice():
    world = settled_world(executors=1)
    incarnation = world.namespace.executors["e1"].incarnation
    del world.executors["e1"]
    world.apply_command(cmd.close_incarnation("e1", incarnation=incarnation, cause=CloseCause.LEFT))
    assert "No executor is running" in notice(world.run_for(seconds=70), "unassigned/not_running")
    assert not any(hold.needs_attention for hold in holds_by_name(world).values())


@pytest.mark.parametrize("field", ["warning", "notice"])
def test_executors_texts_are_grouped_and_last_as_long_as_they_are_sent(field):
    world, name, title = settled_world(), f"executor_{field}/executor_{field}", field.title()
    for executor, text in [("e1", "No table."), ("e2", "No table."), ("e3", "403")]:
        send_heartbeat(world, executor, **{field: text})
    hold = holds_by_name(world)[name]
    assert hold.message == f"{title} from e3: 403. {title} from e1, e2: No table."
    assert hold.severity == field
    assert name not in holds_by_name(world.run_for(3))


def test_a_long_job_is_named_while_the_shards_owner_reports_it():
    world = settled_world()
    short, hung, *_ = world.keys_owned_by("e1")
    foreign = world.keys_owned_by("e2")[0]
    send_heartbeat(
        world,
        "e1",
        job_ages={short: 20.0, hung: 1800.0, foreign: 9000.0},
        child_errors={short: "two\nlines", foreign: "not its shard"},
    )
    assert notice(world, "long_job/long_job") == (
        f"1 shard(s) have work that has run for over 15 min. The oldest is in {hung}: 30 min."
    )
    assert world.soft_state.work.oldest_s(world.namespace.shards[short]) == 20.0
    errors = [
        world.soft_state.work.child_error(world.namespace.shards[key]) for key in (short, foreign)
    ]
    assert errors == ["two lines", None]
    assert not notice(world.run_for(3), "long_job/long_job")


def test_late_jobs_are_named_while_their_executor_reports_them():
    world = settled_world()
    world.soft_state.jobs.record_lateness("e1", 600.0, world.now)
    world.soft_state.jobs.record_lateness("e2", 200.0, world.now)
    assert notice(world, "jobs_late/jobs_late") == "Scheduled jobs are up to 10 min late on e1."
    world.stop_and_leave("e2")
    assert list(world.run_for(1).soft_state.jobs.lateness(world.now)) == ["e1"]
    assert not notice(world.run_for(31), "jobs_late/jobs_late")


def test_a_shard_that_runs_on_its_former_owner_is_a_fault():
    world = settled_world()
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].keeps_running = {key}
    world.apply_command(cmd.pin(key, "e2"))
    assert warning(world.run_for(seconds=40), "stray") == (
        f"Executors that run shards which they do not own: e1. Shards that run twice: {key}."
    )
    world.apply_command(cmd.park(key))
    assert warning(world.run_for(seconds=5), "stray").endswith("do not own: e1.")


def test_a_failed_stop_is_reported_for_15_minutes_and_by_the_next_leader():
    world = settled_world(executors=1)
    stop = commands.FailedStop(key="0", epoch=world.epochs["0"], cause=StopFailure.ERROR)
    name, at_ms = world.namespace.info.name, world.wall_ms
    world.apply_command(
        commands.RecordFailedStops(namespace=name, executor="e1", stops=(stop,), at_ms=at_ms)
    )
    world.elect_leader()
    assert warning(world.run_for(seconds=890), "stop_failed").startswith("1 stop(s)")
    assert not warning(world.run_for(seconds=15), "stop_failed")


def test_the_third_crash_within_five_minutes_is_a_fault():
    world = settled_world(policy=replace(NO_BALANCING, poison_threshold=None))
    for name in ("e1", "e2", "e3"):
        assert not warning(world, "executors_lost")
        world.executors[name].restarts_after_s = 1.0
        world.crash(name)
        world.run_for(seconds=20)
    assert warning(world, "executors_lost").endswith("3 times in the last 5 minutes: e1, e2, e3.")
    assert "last 15 minutes" in notice(world.run_for(seconds=260), "executors_lost/executors_lost")
    assert not warning(world.run_for(seconds=600), "executors_lost")


def test_a_handoff_is_stuck_after_two_minutes():
    world = settled_world(
        policy=replace(NO_BALANCING, handoff=HandoffPolicy(release_timeout_s=600))
    )
    key = world.keys_owned_by("e1")[0]
    world.executors["e1"].hangs_stopping = {key}
    world.apply_command(cmd.pin(key, "e2"))
    assert not warning(world.run_for(seconds=115), "handoff_stuck")
    assert warning(world.run_for(seconds=10), "handoff_stuck")


@pytest.mark.parametrize(
    ("cause", "per_s", "is_fault"),
    [("store", 2, True), ("store", 0.5, False), ("not_found", 50, False)],
)
def test_requests_fail_if_over_one_percent_get_a_server_error(monkeypatch, cause, per_s, is_fault):
    def traffic(_worker, now):
        return TrafficReport(local=round(100 * now), errors={cause: round(per_s * now)})

    monkeypatch.setattr(SimExecutor, "traffic", traffic)
    world = settled_world(executors=1).run_for(seconds=20)
    assert (cause in warning(world, "requests_failing")) is is_fault
    world.partition("e1")
    assert not warning(world.run_for(seconds=7), "requests_failing")  # the report is out of date


@pytest.mark.parametrize(
    ("runs_s", "ending"),
    [
        ([0.0], "down."),
        ([75.0], "{key} has run for 75 s since its last failure."),
        ([75.0, 0.0, 20.0], "2 of them have run for 20 to 75 s since their last failure."),
        ([75.0, 75.0], "2 of them have run for 75 s since their last failure."),
    ],
)
def test_a_restarting_task_is_listed_with_the_time_for_which_it_has_run_since(runs_s, ending):
    world = settled_world()
    keys = sorted(world.keys_owned_by("e1"))
    world.executors["e1"].task_failures = {
        key: TaskFailures(count=8, for_s=200.0, ran_s=15.0, running_s=run_s, error="down")
        for key, run_s in zip(keys, runs_s, strict=False)
    }
    hold = holds_by_name(world.run_for(3))["task_restarts/task_restarts"]
    assert hold.message.endswith(ending.format(key=keys[0]))
    assert hold.names == {"KEY": keys[0]}
