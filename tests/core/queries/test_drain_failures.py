"""Which failures count against a drain. e1, which is drained, has a third of the shards."""

import msgspec
import pytest

from coordinator.api.admin.host_waits import final_result
from coordinator.core import commands
from coordinator.core.drains.decisions.counted_failures import failures_of
from coordinator.core.drains.decisions.pace import failing_in_flight
from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.failures.health.retries import FailedShard, FailedStarts
from coordinator.core.model.jobs import JobRecord
from coordinator.core.model.reports import HealthReport, JobFailure, JobReport, TaskFailures
from coordinator.core.model.types import TargetKind
from coordinator.core.planner import run_to_completion
from coordinator.store import added_fields
from coordinator.store.codec import encode_snapshot, read_snapshot
from tests.core import command_builders as cmd
from tests.core.drains.worlds import (
    begin_drain,
    break_shards,
    drainable_world,
    read_results,
    repair,
    result_of,
)
from tests.core.failures.decisions.cut_off_worlds import (
    block,
    set_failing,
    set_working,
    stored_world,
)

FAILED_ONCE = JobFailure(for_s=1.0, last_s=1.0)
FAILED_TWICE = JobFailure(for_s=2.0, last_s=1.0)
NEVER_PASSED = HealthReport(None, 5.0, "no such table")
INHERITED = JobFailure(for_s=1.0, is_inherited=True)


@pytest.fixture
def world():
    return drainable_world()


def in_flight(world):
    return len(failing_in_flight(world.namespace, world.soft_state, world.wall_ms))


def strict(world):
    return final_result(result_of(world), world.wall_ms, is_strict=True)


def restart_leader(world):
    world.state = run_to_completion(read_snapshot(encode_snapshot(world.state.image())))
    world.elect_leader()


@pytest.mark.parametrize("how", ["message", "job_run", "interruption"])
@pytest.mark.parametrize(("moved", "failed", "failing"), [(2, 1, 0), (10, 2, 0), (10, 3, 3)])
def test_single_failures_count_only_if_they_are_many(how, moved, failed, failing):
    world = drainable_world(shards=3 * moved)
    break_shards(world, world.keys_owned_by("e1")[:failed], "e2", "e3", how=how)
    result = result_of(begin_drain(world).run_for(6))
    assert (result.failing, result.failed_once) == (failing, failed - failing)
    if how != "interruption":  # that task runs now
        assert in_flight(world) == failing
        restart_leader(world)
        assert {result_of(world.run_for(0.5)).failing for _ in range(10)} == {failing}


@pytest.mark.parametrize(
    ("was_interrupted", "last_failure", "failing"),
    [
        (True, {}, 0),
        (False, {}, 1),
        (True, {"futile_runs": 1}, 1),
        (True, {"starts": FailedStarts(first_epoch=1)}, 1),
    ],
    ids=["as before the drain", "new interruptions", "a run without work", "a failed start"],
)
def test_a_retry_elsewhere_does_not_count_for_old_interruptions(
    world, was_interrupted, last_failure, failing
):
    key = world.keys_owned_by("e1")[0]
    break_shards(world, [key] * was_interrupted, "e1", how="interruption")
    begin_drain(world.run_for(3)).run_for(6)
    world.soft_state.failures[key] = FailedShard(world.now, world.now, **last_failure)
    shard = world.namespace.shards[key]
    assert len(failures_of(world.namespace, world.soft_state, shard, world.wall_ms)) == failing


def test_single_failures_in_much_of_a_round_stay_in_flight_only_briefly():
    world = drainable_world(shards=30, drain_in_flight=8)
    break_shards(world, world.keys_owned_by("e1")[:2], "e2", "e3", how="message")
    assert (in_flight(begin_drain(world).run_for(8)), result_of(world).failing) == (2, 0)
    assert in_flight(world.run_for(8)) == 0


def test_a_second_failure_gets_time_to_end_and_is_not_forgotten_in_a_move(world):
    key = world.keys_owned_by("e1")[0]
    break_shards(world, [key], "e2", "e3", how="message")
    assert strict(begin_drain(world).run_for(40)) == "ok"
    break_shards(world, [key], "e2", "e3")
    assert (strict(world.run_for(4)), in_flight(world)) == ("pending", 1)
    break_shards(world, [key], "e2", "e3", how="message")
    world.apply_command(cmd.move_shard(key, "e2" if world.owners[key] == "e3" else "e3"))
    assert result_of(world.run_for(15)).failing == 1


@pytest.mark.parametrize(("before", "after"), [("job", "task"), ("job", "start"), ("task", "job")])
def test_an_earlier_failure_excuses_only_its_own_part(world, before, after):
    keys = world.keys_owned_by("e1")[:1]
    break_shards(world, keys, "e1", how=before)
    break_shards(world, keys, "e2", "e3", how=after)
    restart_leader(begin_drain(world.run_for(3)).run_for(5))
    assert (result_of(world).failing, in_flight(world)) == (1, 1)
    repair(world)
    break_shards(world, keys, "e2", "e3", how=before)
    assert (result_of(world.run_for(25)).result, in_flight(world)) == ("ok", 0)


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(
    ("sync", "counts"),
    [(None, (0, 0)), (FAILED_ONCE, (0, 1)), (INHERITED, (0, 1)), (FAILED_TWICE, (1, 0))],
)
def test_a_broken_report_does_not_excuse_another_job(world, sync, counts, is_listed):
    key = world.keys_owned_by("e1")[0]
    record = JobRecord("report", next_ms=world.wall_ms, error="no template", error_ms=1)
    world.soft_state.jobs.record_unstored(world.namespace, "e1", [(key, record)], world.wall_ms)
    break_shards(world, [key], "e1", "e2", "e3", how="job")
    report = JobReport(shards=4, failing=1, failures={key: FAILED_TWICE} if is_listed else {})
    world.jobs = {"report": report, "sync": JobReport(shards=4)}
    begin_drain(world.run_for(3)).run_for(6)
    if sync is not None:
        world.jobs["sync"] = JobReport(shards=4, failing=1, failures={key: sync})
    result = result_of(world.run_for(3))
    assert (result.failing, result.failed_once) == counts


@pytest.mark.parametrize(
    ("job", "began_ms", "failing"),
    [("report", 0, 0), ("report", 2, 1), ("sync", 0, 1), ("removed", 0, 1)],
    ids=["it failed", "it has worked since", "another job failed", "a removed job failed"],
)
def test_only_its_own_record_excuses_a_job_that_is_not_reported_yet(world, job, began_ms, failing):
    key = world.keys_owned_by("e1")[0]
    record = JobRecord(job, next_ms=world.wall_ms, began_ms=began_ms, error="no", error_ms=1)
    world.soft_state.jobs.record_unstored(world.namespace, "e1", [(key, record)], world.wall_ms)
    world.jobs = {"report": JobReport(shards=4), "sync": JobReport(shards=4)}
    begin_drain(world.run_for(3)).run_for(6)
    assert "job/removed" not in {part for _, part in world.namespace.drained[key].excused}
    break_shards(world, [key], "e2", "e3", how="job")
    world.jobs["report"] = JobReport(shards=4, failing=1, failures={key: FAILED_TWICE})
    assert result_of(world.run_for(3)).failing == failing


def test_a_failure_between_two_drains_counts_only_against_the_first(world):
    key = world.keys_owned_by("e1")[0]
    break_shards(world, [key], "e2", "e3", how="job")
    begin_drain(world).run_for(6)
    begin_drain(world, world.owners[key]).run_for(6)
    assert [one.failing for one in run_to_completion(read_results(world))] == [1, 0]


def test_format_6_excuses_the_whole_shard_and_keeps_its_stored_rows(world, monkeypatch):
    propose = world._propose
    monkeypatch.setattr(
        world, "_propose", lambda c, one: propose(c, added_fields.limited_to(one, 6))
    )
    old, new, *_ = world.keys_owned_by("e1")
    break_shards(world, [old], "e1", how="job")
    break_shards(world, [old, new], "e2", "e3")
    since = begin_drain(world.run_for(3)).run_for(6).now
    assert (result_of(world).failing, in_flight(world)) == (1, 1)
    assert not world.run_for(12).leader_commands(commands.MarkFailures, since)
    parts = dict(map(msgspec.msgpack.decode, encode_snapshot(world.state.image())))
    assert {len(row) for _, row in parts["drained"]} == {4}
    assert {len(row) for _, row in parts["failure_marks"]} == {2}


def test_a_strict_drain_waits_for_slow_starts(world):
    world.executors["e2"].starts_slowly = {*world.keys_owned_by("e1")}
    assert strict(begin_drain(world).run_for(65)) == "pending"
    world.executors["e2"].starts_slowly = set()
    assert strict(world.run_for(6)) == "ok"


def hang_on_e1(world, seconds):
    """Return a key whose start hangs on every executor, and has done so on e1 for this long."""
    key = world.keys_owned_by("e2")[0]
    for executor in world.executors.values():
        executor.starts_slowly = {key}
    world.apply_command(cmd.move_shard(key, "e1"))
    world.run_for(seconds)
    return key


@pytest.mark.heavy
@pytest.mark.parametrize("is_leader_new", [False, True])
def test_a_start_that_already_hung_delays_no_host_until_it_has_worked(world, is_leader_new):
    key = hang_on_e1(world, 305)
    for _ in range(3):
        if is_leader_new:
            restart_leader(world)
        owner = world.owners[key]
        assert strict(begin_drain(world, owner).run_for(15)) == "ok"
        world.apply_command(cmd.undrain(owner))
        world.run_for(15)
    world.executors[world.owners[key]].starts_slowly = set()
    begin_drain(world.run_for(10), world.owners[key])
    assert strict(world.run_for(15)) == "pending"


def test_a_shorter_start_is_awaited_and_named_and_never_counts_as_failing(world):
    key = hang_on_e1(world, 280)
    assert strict(begin_drain(world).run_for(305)) == "pending"
    begin_drain(world, world.owners[key]).run_for(15)
    results = [(one.result, one.starting_keys) for one in run_to_completion(read_results(world))]
    assert results == [("starting", [key]), ("ok", [])]


@pytest.mark.heavy
@pytest.mark.parametrize("ending", ["repair", "drain", "cordon", "exit"])
def test_a_worker_without_its_store_fails_a_strict_drain_while_it_is_in_service(ending):
    world = stored_world()
    set_failing(world, ["c0"])
    begin_drain(world.run_for(25), "a0").run_for(65)
    assert (strict(world), result_of(world).result) == ("failing", "ok")
    restart_leader(world)
    assert {tuple(result_of(world.run_for(1)).backed_off) for _ in range(20)} == {("c0",)}
    if ending == "repair":
        set_working(world, ["c0"])
    elif ending == "exit":
        world.partition("c0")
    else:
        world.apply_command(
            cmd.drain("c0") if ending == "drain" else cmd.cordon("c", TargetKind.HOST)
        )
    assert strict(world.run_for(25)) == "ok"


def test_a_worker_that_no_other_reaches_fails_a_strict_drain():
    world = stored_world()
    block(world, ["a0", "a1", "b0", "b1", "c1"], ["c0"])
    begin_drain(world.run_for(25), "a0").run_for(65)
    assert (strict(world), result_of(world).backed_off) == ("failing", ["c0"])


@pytest.mark.heavy
@pytest.mark.parametrize("pause_s", [0.0, 0.3, 0.6, 3.0])
@pytest.mark.parametrize(
    ("update", "result"), [(HealthReport(1.0), "ok"), (NEVER_PASSED, "failing")]
)
def test_a_health_check_shows_a_bad_update_at_the_next_drain(world, update, result, pause_s):
    for executor in world.executors.values():
        executor.report_health = lambda _now: HealthReport(1.0)
    begin_drain(world).run_for(20).executors["e1"].report_health = lambda _now: update
    assert strict(world.run_for(20 + pause_s)) == "ok"
    world.apply_command(cmd.undrain("e1"))
    begin_drain(world, "e2").run_for(65)
    assert strict(world) == result
    assert ("e1" in {move.target for move in world.started_handoffs()}) == (result == "ok")


@pytest.fixture
def e4_backed_off(world):
    world.add_executor("e4")
    world.run_for(3).soft_state.exclusions.exclude(Fault.FAILURES, "e4", world.now)
    return begin_drain(world)


def test_only_a_strict_drain_fails_for_a_backoff_and_not_that_of_the_executor(e4_backed_off):
    world = e4_backed_off
    assert (strict(world.run_for(6)), result_of(world).backed_off) == ("pending", ["e4"])
    assert (strict(world.run_for(56)), result_of(world).result) == ("failing", "ok")
    assert strict(begin_drain(world, "e4")) == "ok"
    assert not world.run_for(2).namespace.info.backoff_marks


@pytest.mark.parametrize(("gets_a_shard", "seconds"), [(True, 13), (False, 55)])
def test_a_new_leader_keeps_a_backoff_until_it_can_judge(e4_backed_off, gets_a_shard, seconds):
    world = e4_backed_off.run_for(6)
    restart_leader(world)
    assert result_of(world.run_for(8)).backed_off == ["e4"]
    if gets_a_shard:
        world.apply_command(cmd.move_shard("0", "e4"))
    assert result_of(world.run_for(5)).backed_off == ["e4"]
    assert strict(world.run_for(seconds - 5)) == "ok"


def test_a_slow_attempt_after_a_failure_shows_no_recovery(e4_backed_off):
    world = e4_backed_off
    world.soft_state.exclusions.backoffs("e4")[0].proof_s = 35.0
    restart_leader(world.run_for(6))
    world.run_for(3).apply_command(cmd.move_shard("0", "e4"))
    failure = TaskFailures(count=1, for_s=10.0, ran_s=25.0, running_s=10.0)
    world.run_for(30).executors["e4"].task_failures = {"0": failure}
    assert result_of(world.run_for(10)).backed_off == ["e4"]


@pytest.mark.parametrize("has_election", [False, True])
def test_a_finished_drain_stays_finished_when_all_executors_leave(world, has_election):
    assert result_of(begin_drain(world).run_for(6)).result == "ok"
    for name in ("e2", "e3"):
        world.stop_and_leave(name)
    if has_election:
        restart_leader(world)
    assert result_of(world.run_for(15)).result == "ok"


def test_a_drain_fails_if_the_new_owners_leave_before_its_shards_have_run(world):
    begin_drain(world)
    while world.keys_owned_by("e1"):
        world.run_for(0.1)
    for name in ("e2", "e3"):
        world.stop_and_leave(name)
    result = result_of(world.run_for(15))
    assert (result.result, result.ownerless) == ("failing", 4)


def test_moved_shards_whose_owners_have_crashed_are_counted_as_ownerless(world):
    begin_drain(world).run_for(6).crash("e2", "e3")
    result = result_of(world.run_for(8))
    assert result.failing == result.ownerless == 4
