"""What the leader does about shards whose task keeps failing, and what it tells operators.

`TaskWorld` adds to `World` what the kit does: it restarts a failing task with backoff, reports the
failures, and stops a shard that it is told to give up.
"""

from dataclasses import replace

import pytest

from coordinator.core import commands
from coordinator.core.balancing.decisions.planner_input import (
    build_planner_input,
    with_tried_shards,
)
from coordinator.core.failures.health.verdict import Signal
from coordinator.core.failures.trackers import last_errors
from coordinator.core.failures.trackers.last_errors import LastErrors
from coordinator.core.model.reports import KeyListRecord
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.conditions.balancing import why_idle
from coordinator.core.queries.conditions.executors import SLOW_START_S
from coordinator.core.queries.shard_health import (
    Health,
    failing_keys,
)
from coordinator.core.tracking.intake import record_heartbeat
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, fast_balancing_policy
from tests.core.failures.decisions.task_worlds import ERROR, Failures, TaskWorld
from tests.core.heartbeat_fields import with_fields
from tests.core.heartbeats import reported_epochs
from tests.core.queries.findings import warning
from tests.core.queries.world_queries import current_holds


@pytest.fixture
def long_parks(monkeypatch):
    monkeypatch.setattr("coordinator.core.failures.health.parks.WAIT_MIN_S", 1000)
    monkeypatch.setattr("coordinator.core.failures.health.parks.WAIT_MAX_S", 1000)


def test_a_task_that_fails_briefly_is_shown_and_stays():
    world = TaskWorld()
    since = world.now
    world.fails = lambda _executor, key: key == "0" and world.now < since + 8
    world.run_for(5)
    assert world.health("0") is Health.FAILING
    assert world.counts == {Health.FAILING: 1, Health.RUNNING: 11}
    assert world.soft_state.errors.get("0").text == ERROR
    assert list(failing_keys(world.namespace, world.soft_state)) == ["0"]
    assert "tried elsewhere if it keeps failing" in world.why_no_move("0")
    assert world.warning == ""
    world.run_for(25)
    assert world.counts == {Health.RUNNING: 12}
    assert world.soft_state.tasks.failures_total == 3
    assert world.run_for(200).shards_moved_since(since) == []
    assert not world.soft_state.tasks.executors


@pytest.mark.parametrize(("shards", "wait_s"), [(1, 3), (2, 10), (12, 30)])
def test_a_task_that_fails_on_one_executor_moves_to_another(shards, wait_s):
    """An executor's only shard moves sooner, because the whole host may be broken."""
    world = TaskWorld(shards=shards)
    first, since = world.owners["0"], world.now
    world.fails = lambda executor, key: (executor, key) == (first, "0")
    assert world.run_until(lambda w: w.owners["0"] not in (first, None), within_s=45) >= wait_s
    world.run_for(60)
    assert set(world.shards_moved_since(since)) == {"0"}
    assert world.counts == {Health.RUNNING: shards}


@pytest.mark.heavy
@pytest.mark.parametrize(("broken", "attempt_s"), [({"0", "1"}, 0.0), ({"0"}, 70.0)])
def test_a_task_that_fails_everywhere_is_parked_with_its_error_and_retried(broken, attempt_s):
    world = TaskWorld(attempt_s=attempt_s, policy=fast_balancing_policy())
    since = world.now
    world.fails = lambda _executor, key: key in broken

    def is_parked(world):
        assert not world.backed_off
        return world.is_parked("0")

    world.run_until(is_parked, within_s=150 + 13 * attempt_s)
    shard = world.namespace.shards["0"]
    assert {strike.executor for strike in shard.strikes} == {"e1", "e2", "e3"}
    assert shard.is_auto_parked
    assert shard.note.endswith(f"; last error: {ERROR}")
    assert not world.leader_commands(commands.ForgetStrikes, since)
    world.fails = lambda _executor, _key: False
    world.run_until(lambda w: w.counts == {Health.RUNNING: 12}, within_s=200)


def test_the_warning_lasts_while_a_failing_shard_is_tried_elsewhere():
    world = TaskWorld()
    world.fails = lambda _executor, key: key == "0"
    world.run_until(lambda w: w.warning, within_s=40)
    owner = world.owners["0"]
    assert world.warning == (f"1 of 12 shard(s) keep failing. 0: {ERROR}.")
    world.run_until(lambda w: w.owners["0"] not in (owner, None), within_s=10)
    assert world.run_for(5).warning
    world.run_until(lambda w: w.is_parked("0"), within_s=100)
    assert world.health("0") is Health.FAILING
    failures = world.soft_state.tasks.failures_total
    for _ in range(35):
        assert not world.run_for(1).warning  # it is known to be broken
    assert world.is_parked("0")
    assert world.soft_state.tasks.failures_total == failures + 1  # without another round


def test_a_lone_executor_retries_a_failing_shard_after_a_delay_and_then_parks_it():
    world = TaskWorld(executors=1)
    world.fails = lambda _executor, key: key == "0"
    world.run_until(lambda w: w.owners["0"] is None, within_s=45)
    assert world.run_for(1).health("0") is Health.FAILING
    world.run_until(lambda w: w.is_parked("0"), within_s=120)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("executors", "shards", "spread_s", "attempt_s"),
    [(1, 2, 25, 0), (2, 2, 25, 20), (2, 4, 8, 0), (3, 12, 0, 0), (3, 12, 25, 20), (8, 40, 8, 0)],
)
def test_an_outage_of_every_task_moves_only_a_few_as_tests(executors, shards, spread_s, attempt_s):
    """The tasks notice its start and its end one after the other, executor by executor."""
    policy = fast_balancing_policy()
    world = TaskWorld(executors=executors, shards=shards, attempt_s=attempt_s, policy=policy)
    since, order = world.now, sorted(world.owners, key=world.owners.get)
    delay_s = {key: spread_s * turn / (shards - 1) for turn, key in enumerate(order)}
    world.fails = lambda _executor, key: 0 < world.now - since - delay_s[key] < 150
    world.run_for(130)
    assert world.counts == {Health.FAILING: shards}
    assert world.warning.startswith(f"{shards} of {shards} shard(s) keep failing")
    assert "too few other shards run" in world.why_no_move("0")
    assert world.soft_state.loads.smoothed("0") == pytest.approx(1.0)
    assert why_idle(world.namespace, world.soft_state, world.now, world.wall_ms) == "tasks_failing"
    world.run_for(120)
    assert world.counts == {Health.RUNNING: shards}
    assert world.warning == ""
    moves = sum(change.at > since and change.owner is not None for change in world.owner_changes)
    # An executor whose only task has left is then tested like a standby.
    moves_max = 4 if executors == shards else 2
    assert moves <= (moves_max if spread_s else 0)
    assert not world.leader_commands(commands.ParkPoison)


def test_only_some_of_many_failing_shards_are_examined(monkeypatch):
    monkeypatch.setattr("coordinator.core.queries.conditions.blame.EXAMINED_MAX", 5)
    world = TaskWorld()
    world.fails = lambda _executor, _key: True
    assert world.run_for(70).warning.startswith("At least 5 of 12 shard(s) keep failing")


def test_an_election_during_a_recovery_does_not_blame_the_last_shard():
    world = TaskWorld()
    since = world.now
    world.fails = lambda _executor, key: world.now < since + 100 or key == "0"
    world.run_until(lambda w: w.now > since + 100 and w.counts[Health.FAILING] == 1, within_s=160)
    world.elect_leader()
    world.run_for(20)
    assert world.health("0") is Health.FAILING
    assert world.warning
    assert world.soft_state.tasks.failures_total <= 1
    assert world.shards_moved_since(since) == []
    world.run_until(lambda w: w.shards_moved_since(since), within_s=100)


@pytest.mark.heavy
def test_a_database_that_fails_a_third_of_the_tasks_parks_them_until_one_works_again():
    world = TaskWorld(shards=30)
    broken = {key for name in world.executors for key in world.keys_owned_by(name)[:3]}
    world.fails = lambda _executor, key: key in broken
    world.run_for(400)
    world.run_until(lambda w: w.namespace.strikes.auto_parked.keys() == broken, within_s=100)
    assert not world.backed_off
    world.fails = lambda _executor, _key: False
    world.run_until(lambda w: w.counts[Health.RUNNING] > 21, within_s=250)
    world.run_until(lambda w: w.counts == {Health.RUNNING: 30}, within_s=20)


@pytest.mark.parametrize(("others", "tests"), [("old_kit", 0), ("starting", 2)])
def test_executors_that_cannot_show_failures_are_no_evidence(others, tests):
    world = TaskWorld(executors=2, shards=8)
    if others == "old_kit":
        world.old_kits = {"e2"}
        world.elect_leader()
    else:
        world.executors["e2"].starts_slowly = set(world.owners)
    since = world.now
    world.fails = lambda executor, _key: executor == "e1"
    assert len(world.run_for(120).shards_moved_since(since)) == tests


@pytest.mark.parametrize(("executors", "broken_count"), [(2, 1), (4, 2), (4, 3)])
def test_executors_on_which_everything_fails_lose_their_shards(executors, broken_count):
    world = TaskWorld(executors=executors, shards=6 * executors)
    broken = set(list(world.executors)[:broken_count])
    revoked = {world.keys_owned_by(name)[0] for name in world.executors}
    world.fails = lambda executor, key: executor in broken or key in revoked
    assert world.run_for(30).backed_off == broken
    assert {world.shard_counts[name] for name in broken} == {0}


@pytest.mark.parametrize("bad_count", [0, 2])
def test_a_nearly_empty_executor_is_tested_when_everything_fails_on_the_other(bad_count):
    world = TaskWorld(executors=1, shards=20)
    world.add_executor("spare")
    bad = world.run_for(3).keys_owned_by("e1")[:bad_count]
    for key in bad:
        world.apply_command(cmd.move_shard(key, target="spare"))
    world.fails = lambda executor, key: executor == "e1" or key in bad
    assert world.run_for(14).shard_counts["spare"] == bad_count + 8
    assert world.run_for(26).shard_counts["e1"] == 0


@pytest.mark.parametrize("shards", [12, 36])
def test_ten_broken_executors_beside_two_that_work_get_no_shard_parked(shards):
    world = TaskWorld(executors=12, shards=shards)
    world.fails = lambda executor, _key: executor not in ("e1", "e2")
    assert world.run_for(70).counts == {Health.RUNNING: shards}
    assert not world.leader_commands(commands.ParkPoison)


@pytest.mark.usefixtures("long_parks")
def test_a_repair_retries_only_the_shards_that_broke_at_the_same_time():
    world = TaskWorld(executors=1, shards=8)
    world.revoked = {"0"}
    world.run_for(200).revoked |= {"1", "2"}
    world.run_for(150).revoked.clear()
    world.soft_state.parks["1"].until = world.now
    assert world.run_for(20).namespace.strikes.auto_parked.keys() == {"0"}


@pytest.mark.usefixtures("long_parks")
def test_a_deploy_retries_a_parked_shard_at_once_but_not_for_each_executor():
    world = TaskWorld()
    world.revoked = {"0"}
    assert world.run_for(150).is_parked("0")
    for number in range(4):
        world.add_executor(f"new{number}")
        assert len(world.run_for(2).leader_commands(commands.UnparkShard)) == 1
    world.run_for(30).revoked.clear()
    world.stop_and_leave("e1")
    world.run_until(lambda w: w.health("0") is Health.RUNNING, within_s=5)


def test_an_only_shard_is_tried_on_each_standby_and_never_parked():
    world = TaskWorld(shards=1)
    since = world.now
    world.fails = lambda _executor, _key: True
    assert world.run_for(300).new_owners_since(since) >= {"e1", "e2", "e3"}
    assert not world.leader_commands(commands.ParkPoison)


@pytest.mark.parametrize(("attempt_s", "did_work"), [(20.0, None), (4.0, True)])
@pytest.mark.parametrize(("shards", "dropping"), [(3, 1), (12, 1), (12, 12)])
def test_tasks_that_work_between_their_failures_stay(attempt_s, did_work, shards, dropping):
    world = TaskWorld(attempt_s=attempt_s, shards=shards)
    since, world.did_work = world.now, did_work
    world.fails = lambda _executor, key: int(key) < dropping
    assert world.run_for(150).shards_moved_since(since) == []
    assert not world.soft_state.verdicts.outages
    assert world.warning == ""
    is_shown = "task_restarts" in {hold.kind for hold in current_holds(world)}
    assert is_shown is (did_work is None)


@pytest.mark.heavy
@pytest.mark.parametrize("flag", ["may_have_worked", "worked_before"])
@pytest.mark.parametrize("executors", [1, 3])
def test_a_task_that_may_get_work_done_is_reported_but_never_parked(flag, executors):
    world = TaskWorld(executors=executors)
    world.revoked, world.flags = {"0"}, {flag: True}
    world.run_for(250).run_until(lambda w: w.health("0") is Health.FAILING, within_s=10)
    assert not world.leader_commands(commands.ParkPoison)


def test_a_task_that_waits_for_a_job_after_failed_ones_is_shown_but_stays():
    world = TaskWorld()
    since, world.revoked, world.flags = world.now, {"0"}, {"needs_job": True}
    world.run_for(10).revoked.clear()
    assert world.run_for(100).health("0") is Health.FAILING
    assert world.counts[Health.FAILING] == 1
    assert (world.warning, world.shards_moved_since(since)) == ("", [])


def test_without_a_poison_threshold_a_broken_task_stays_after_one_round():
    world = TaskWorld(policy=replace(NO_BALANCING, poison_threshold=None))
    world.fails = lambda _executor, key: key == "0"
    since = world.run_for(150).now
    assert world.run_for(100).shards_moved_since(since) == []
    assert world.soft_state.failures.is_blamed(world.namespace.shards["0"])


def test_no_task_is_given_up_during_a_mass_failure():
    world = TaskWorld(executors=5, shards=20)
    since, key = world.now, world.keys_owned_by("e1")[0]
    world.fails = lambda _executor, other: other == key
    world.partition("e3", "e4", "e5")
    assert world.run_for(55).shards_moved_since(since) == []


def test_a_parked_shard_stays_blamed_through_an_election_and_a_retry_until_it_is_forgiven():
    world = TaskWorld()
    world.fails = lambda _executor, key: key == "0"
    world.run_until(lambda w: w.is_parked("0"), within_s=150)
    world.elect_leader()
    for _ in range(40):
        assert world.soft_state.failures.is_blamed(world.namespace.shards["0"])
        world.run_for(1)
    assert len(world.leader_commands(commands.ParkPoison)) == 2
    key_list = KeyListRecord("digest", updated=("0", "1"))
    heartbeat = with_fields(world._next_heartbeat(world.executors["e1"]), key_list=key_list)
    record_heartbeat(world.namespace, world.soft_state, heartbeat)
    assert world.run_for(1.5).owners["0"]
    assert not world.soft_state.failures.is_blamed(world.namespace.shards["0"])


@pytest.mark.heavy
@pytest.mark.parametrize(("attempt_s", "did_work"), [(0.0, None), (40.0, None), (40.0, False)])
def test_a_broken_host_gets_only_probes_until_it_is_repaired(attempt_s, did_work):
    world = TaskWorld(attempt_s=attempt_s, policy=fast_balancing_policy())
    world.did_work = did_work
    world.fails = lambda executor, _key: executor == "e1"
    world.run_until(lambda w: w.shard_counts["e1"] == 0, within_s=150)
    for _ in range(400):
        assert world.run_for(1).shard_counts["e1"] <= 1
    assert world.backed_off == {"e1"}
    assert not world.leader_commands(commands.ParkPoison)
    world.fails = lambda _executor, _key: False
    world.run_until(lambda w: w.shard_counts["e1"] >= 3, within_s=500)


def test_a_probe_must_outlast_a_timeout_although_another_shard_failed_at_once():
    world = TaskWorld(attempt_s=20.0, policy=fast_balancing_policy()).run_for(20)
    world.fails = lambda executor, _key: executor == "e1"
    world.run_until(lambda w: w.shard_counts["e1"] == 0, within_s=100)
    key = world.keys_owned_by("e2")[0]
    world.revoked = {key}
    world.apply_command(cmd.move_shard(key, target="e1"))
    for _ in range(100):
        assert world.run_for(1).backed_off == {"e1"}


def test_a_host_whose_only_shard_fails_slowly_must_pass_a_probe():
    world = TaskWorld(attempt_s=70.0, shards=3)
    world.fails = lambda executor, _key: executor == "e1"
    world.run_until(lambda w: w.shard_counts["e1"] == 0, within_s=320)
    assert world.run_for(5).backed_off == {"e1"}


def test_two_broken_shards_do_not_make_an_outage_the_fault_of_their_executor():
    world = TaskWorld(attempt_s=15.0, shards=24)
    world.revoked = set(world.keys_owned_by("e1")[:2])
    since = world.run_for(20).now
    world.fails = lambda executor, _key: executor == "e1" or world.now > since + 5
    assert not world.run_for(100).soft_state.exclusions.was_backed_off("e1")


def test_new_shards_that_wait_for_a_timeout_do_not_hide_a_broken_host():
    world = TaskWorld(attempt_s=20.0, shards=24).run_for(20)
    world.fails = lambda executor, _key: executor == "e1"
    world.run_for(15).stop_and_leave("e2")
    world.run_until(lambda w: w.backed_off == {"e1"}, within_s=15)
    assert world.shard_counts["e1"] == 12


def test_a_clock_that_is_set_back_does_not_make_working_tasks_look_new():
    world = TaskWorld(shards=24)
    world.revoked = set(world.keys_owned_by("e1")[:2])
    heartbeat = world.run_for(10)._next_heartbeat(world.executors["e1"])
    heartbeat = with_fields(heartbeat, at_ms=heartbeat.at_ms - 3_600_000)
    record_heartbeat(world.namespace, world.soft_state, heartbeat)
    assert world.soft_state.tasks.evidence["e1"][Signal.TASK].working == 6


def test_a_broken_task_is_tried_elsewhere_also_while_a_host_is_broken():
    world = TaskWorld(executors=4, shards=24)
    key = world.keys_owned_by("e2")[0]
    world.fails = lambda executor, other: executor == "e1" or other == key
    world.run_until(lambda w: w.owners[key] != "e2", within_s=45)


def test_a_healthy_shard_is_not_parked_after_it_failed_only_on_broken_executors():
    world = TaskWorld(executors=4, shards=12)
    broken, key = ("e1", "e2", "e3"), world.keys_owned_by("e1")[0]
    for name in broken:
        world.executors[name].host = "broken"
    world.fails = lambda executor, _key: executor in broken
    for executor in broken[1:]:
        world.run_until(lambda w: w.owners[key] not in (None, *broken), within_s=120)
        world.apply_command(cmd.move_shard(key, target=executor))
        world.run_for(1)
    world.run_until(lambda w: w.owners[key] not in (None, *broken), within_s=120)
    assert len(world.namespace.shards[key].strikes) >= 3
    assert not world.leader_commands(commands.ParkPoison)


def test_a_broken_task_is_parked_also_if_each_executor_has_one_shard():
    world = TaskWorld(executors=4, shards=3)
    world.fails = lambda _executor, key: key == "0"
    world.run_until(lambda w: w.is_parked("0"), within_s=250)


def test_failures_of_shards_that_the_executor_does_not_hold_are_ignored():
    world = TaskWorld()
    own, other = world.keys_owned_by("e1")[0], world.keys_owned_by("e2")[0]
    heartbeat = with_fields(
        world._next_heartbeat(world.executors["e1"]),
        shards=reported_epochs({own: 1, other: world.epochs[other]}),
        failing=dict.fromkeys([own, other, "unknown"], Failures(9, 99.0)),
    )
    record_heartbeat(world.namespace, world.soft_state, heartbeat)
    assert not world.soft_state.tasks.executors


def test_a_slow_start_is_shown_and_reported_also_after_an_election():
    world = TaskWorld()
    key = world.keys_owned_by("e1")[0]
    world.executors["e2"].starts_slowly = {key}
    world.apply_command(replace(cmd.move_shard(key, target="e2"), at_ms=world.wall_ms))
    world.run_until(lambda w: w.owners[key] == "e2", within_s=5)
    assert world.health(key) is Health.STARTING
    assert world.run_for(5).counts == {Health.STARTING: 1, Health.RUNNING: 11}
    world.elect_leader()
    assert world.health(key) is None
    world.run_for(5)
    assert warning(world.run_for(SLOW_START_S), "slow_start") == (
        f"1 shard(s) have been starting for over 5 min: {key}."
    )
    world.executors["e2"].starts_slowly = set()
    assert world.run_for(5).health(key) is Health.RUNNING
    assert world.soft_state.unstarted.oldest_ms() is None


def test_a_shard_that_ran_and_starts_again_is_timed_from_then():
    world = TaskWorld().run_for(SLOW_START_S)
    world.executors["e1"].starts_slowly = set(world.owners)
    assert world.run_for(5).counts[Health.STARTING] == 4
    assert warning(world, "slow_start") == ""


def test_a_stopped_shard_is_not_shown_as_starting():
    world = TaskWorld()
    key = world.keys_owned_by("e1")[0]
    world.apply_command(cmd.move_shard(key, target="e2"))
    del world.executors["e1"].running[key]
    heartbeat = world._next_heartbeat(world.executors["e1"])
    record_heartbeat(world.namespace, world.soft_state, heartbeat)
    assert world.counts[Health.STARTING] == 0


def test_the_shards_of_a_silent_or_restarted_executor_are_not_shown_as_running():
    world = TaskWorld()
    key = world.keys_owned_by("e1")[0]
    world.crash("e1")
    assert world.run_for(6).health(key) is None
    assert world.counts == {Health.RUNNING: 8}
    world.executors["e1"].restart()
    assert world.run_for(1).health(key) is Health.STARTING
    assert world.counts == {Health.RUNNING: 8, Health.STARTING: 4}
    assert world.soft_state.unstarted.oldest_ms() is None


def test_a_task_may_fail_while_another_executor_waits_for_its_predecessor():
    world = TaskWorld()
    key = world.keys_owned_by("e2")[0]
    world.fails = lambda _executor, other: other == key
    world.executors["e1"].restart()
    assert world.run_for(5).counts == {Health.STARTING: 4, Health.FAILING: 1, Health.RUNNING: 7}


def test_errors_are_short_single_lines_and_their_number_is_limited(monkeypatch):
    monkeypatch.setattr(last_errors, "ERRORS_MAX", 2)
    errors = LastErrors()
    for key, text in [("a", "one\ntwo" + "x" * 999), ("b", "b"), ("a", ""), ("c", "c"), ("b", "b")]:
        errors.record(key, "e1", text, 1)
        if key == "a":
            assert errors.get("a").text == "one two" + "x" * 249
    assert [key for key in "abc" if errors.get(key)] == ["b", "c"]


@pytest.mark.heavy
@pytest.mark.parametrize("load", [None, 1.0])
@pytest.mark.parametrize(("executors", "shards"), [(2, 2), (2, 4), (3, 9)])
def test_the_trials_of_a_broken_task_displace_no_healthy_one(executors, shards, load):
    world = TaskWorld(executors=executors, shards=shards, policy=None, load_of=lambda _: load)
    since, world.revoked = world.now, {"0"}
    assert set(world.run_for(200).shards_moved_since(since)) == {"0"}


def test_reports_include_the_shards_that_are_only_being_tried():
    world = TaskWorld(executors=2, shards=4, policy=None)
    world.revoked, was_left_out = {"0"}, False
    for _ in range(200):
        namespace, soft = world.run_for(1).namespace, world.soft_state
        planned = run_to_completion(build_planner_input(namespace, soft, world.now))
        shown = run_to_completion(with_tried_shards(namespace, soft, planned)).holdings
        was_left_out |= shown != planned.holdings
        fleet = world.fleet_totals()
        for name, held in shown.by_executor.items():
            assert len(held.keys) == fleet.counts[name]
            assert held.total == pytest.approx(fleet.loads[name])
    assert was_left_out


def test_tasks_from_a_broken_executor_count_at_once_on_their_new_owner():
    world = TaskWorld(policy=None)
    world.fails = lambda executor, _key: executor == "e1"
    world.run_until(lambda w: w.shard_counts == {"e1": 0, "e2": 6, "e3": 6}, within_s=60)
    snapshot = run_to_completion(build_planner_input(world.namespace, world.soft_state, world.now))
    assert len(snapshot.holdings.by_executor["e2"].keys) == 6


@pytest.mark.parametrize("wait_s", [0, 30], ids=["just after a failed probe", "later"])
def test_a_repaired_executor_is_probed_when_it_restarts(wait_s):
    world = TaskWorld(policy=None)
    world.fails = lambda executor, _key: executor == "e1"
    world.run_for(120).run_until(lambda w: w.shard_counts["e1"], within_s=200)
    world.run_until(lambda w: not w.shard_counts["e1"], within_s=60)
    assert ERROR in str(current_holds(world.run_for(wait_s)))
    world.stop_and_leave("e1")
    world.fails = lambda _executor, _key: False
    world.add_executor("e1").incarnation_number = 2
    (hold,) = (hold for hold in current_holds(world.run_for(1)) if hold.kind == "backed_off")
    assert ERROR not in hold.message
    world.run_until(lambda w: w.shard_counts["e1"] == 4, within_s=30)


def test_an_only_shard_that_has_failed_everywhere_is_reported_between_its_retries():
    world = TaskWorld(shards=1)
    world.revoked.add("0")
    world.run_until(lambda w: w.soft_state.failures.next_retry(w.now), within_s=300)
    assert world.owners["0"] is None
    assert "1 of 1 shard(s) keep failing" in world.warning
