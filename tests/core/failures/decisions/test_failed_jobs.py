"""What the leader does about a scheduled job that fails, and what it tells operators.

`JobWorld` runs each job every `period_s`, retries it, and reports as a current kit or one of 0.7.0.
tests/fleet/test_failing_jobs.py has the real kit.
"""

from dataclasses import replace
from statistics import median_high

import pytest

from coordinator.core.failures.health.jobs import FailedJob, JobHealth, is_outage
from coordinator.core.model.reports import JobFailure, JobReport, TaskFailures
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.queries.shard_health import Health, all_failing_keys, namespace_health
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World, fast_balancing_policy
from tests.core.heartbeat_fields import with_fields
from tests.core.queries.findings import holds_by_name, notice, regressions, send_heartbeat

RETRY_S = 4
KITS = pytest.mark.parametrize("old_kits", [(), ("e1",), ("e2", "e3"), ("e1", "e2", "e3")], ids=str)


class JobWorld(World):
    """`fails(executor, key)` says whether a run of "sync" fails. The job "poll" never does."""

    def __init__(self, *, old_kits=(), period_s=10, policy=NO_BALANCING, **options):
        self.fails = lambda _executor, _key: False
        self.old_kits, self.period_s = old_kits, period_s
        self.job_names = lambda _executor: ["sync"]
        self.attempt_s, self.run_ages = 0.0, {}
        self.next_at, self.worked_at, self.failing = {}, {}, set()
        self.failed_at, self.inherited = {}, set()  # by key and epoch
        super().__init__(policy=policy, **options)
        self.run_until_settled().run_for(period_s + 2)
        self.began_at = self.now

    def _run_if_due(self, name, key, epoch):
        if key in self.failing and (key, epoch) not in self.failed_at:
            self.inherited.add((key, epoch))
        elif self.now < self.next_at.setdefault(key, self.now + int(key) * 7 % self.period_s):
            return
        if self.fails(name, key):
            self.failing.add(key)
            self.failed_at.setdefault((key, epoch), []).append(self.now)
            self.next_at[key] = self.now + RETRY_S
        else:
            self.failing.discard(key)
            self.failed_at.pop((key, epoch), None)
            self.inherited.discard((key, epoch))
            self.worked_at[name], self.next_at[key] = self.now, self.now + self.period_s

    def _next_heartbeat(self, executor):
        name, now, failures, failing = executor.name, self.now, {}, {}
        for key, epoch in executor.running.items():
            self._run_if_due(name, key, epoch)
            if times := self.failed_at.get((key, epoch)):
                is_inherited, for_s = (key, epoch) in self.inherited, now - times[0]
                failures[key] = JobFailure(for_s, now - times[-1], self.attempt_s, is_inherited)
                failing[key] = TaskFailures(
                    len(times) + is_inherited,
                    for_s,
                    did_work=False,
                    needs_job=True,
                    may_have_worked=True,
                    worked_before=not is_inherited,
                    error="refused",
                    is_scheduled=True,
                )
        report = JobReport(
            shards=len(executor.running),
            failing=len(failures),
            regressed=sum(not one.is_inherited for one in failures.values()),
            worked_s=now - self.worked_at[name] if name in self.worked_at else None,
            failing_s=median_high([one.for_s for one in failures.values()] or [0.0]),
            period_s=self.period_s,
            failures=failures,
        )
        jobs = dict.fromkeys(self.job_names(name), report)
        jobs["poll"] = JobReport(shards=report.shards, worked_s=0.0)
        return with_fields(
            super()._next_heartbeat(executor),
            failing=failing,
            runs_tasks=True,
            jobs={} if name in self.old_kits else jobs,
            busy=tuple(self.run_ages),
            job_ages={key: age_s for key, age_s in self.run_ages.items() if age_s},
        )

    def break_executors(self, *names):
        self.fails = lambda executor, _key: executor in names
        return self

    def revoke(self, keys):
        self.fails = lambda _executor, key: key in keys
        return self

    @property
    def backed_off(self):
        return set(backed_off(self.namespace, self.soft_state, self.now))

    @property
    def moves(self):
        return sorted(move.key for move in self.started_handoffs(self.began_at))

    @property
    def page(self):
        hold = holds_by_name(self).get("failing/job_widespread")
        return "" if hold is None else hold.message

    def run_without_blame(self, seconds):
        for _ in range(seconds):
            assert not self.run_for(1).backed_off
        return self


@KITS
def test_a_job_that_fails_for_one_shard_is_only_shown(old_kits):
    world = JobWorld(old_kits=old_kits)
    epochs = world.epochs
    assert not notice(world.revoke({"3"}).run_for(20), "jobs_failing/jobs_failing")
    assert "such as 3: refused." in notice(world.run_for(60), "jobs_failing/jobs_failing")
    assert (world.epochs, world.page, regressions(world)) == (epochs, "", {})
    assert list(all_failing_keys(world.namespace, world.soft_state)) == ["3"]
    assert namespace_health(world.namespace, world.soft_state, world.now)[Health.FAILING] == 1


@KITS
@pytest.mark.parametrize("broken", [{"e1"}, {"e1", "e2"}], ids=len)
def test_executors_on_which_a_job_fails_are_emptied_and_not_ready(old_kits, broken):
    world = JobWorld(old_kits=old_kits).break_executors(*broken)
    world.run_until(lambda w: not broken.intersection(w.owners.values()), within_s=45)
    assert world.run_for(10).backed_off == broken == regressions(world).keys()
    assert not world.namespace.strikes


@KITS
def test_revoked_tokens_of_all_shards_of_an_executor_move_each_once(old_kits):
    world = JobWorld(old_kits=old_kits, shards=6)
    keys = world.keys_owned_by("e1")
    assert world.revoke(keys).run_without_blame(120).moves == sorted(keys)
    assert not regressions(world)
    assert not world.revoke(()).run_without_blame(20).soft_state.job_failures.moved


def test_a_revoked_shard_that_is_balanced_onto_an_empty_executor_stays_there():
    world = JobWorld(shards=3, policy=fast_balancing_policy())
    assert len(world.revoke({"0"}).run_without_blame(200).moves) == 2


@pytest.mark.heavy
@KITS
@pytest.mark.parametrize("lasts_s", [25, 45, 100])
def test_an_outage_is_not_the_fault_of_the_executor_whose_jobs_were_due_first(old_kits, lasts_s):
    world = JobWorld(old_kits=old_kits, period_s=60)
    world.next_at = {k: world.now + (0 if e == "e1" else 55) for k, e in world.owners.items()}
    world.worked_at = dict.fromkeys(world.executors, world.now - 5)
    world.revoke(world.owners).run_without_blame(lasts_s)
    world.revoke(()).run_without_blame(40)
    assert old_kits or not world.moves


def test_shards_that_wait_for_their_retry_after_an_outage_stay():
    world = JobWorld()
    world.revoke(world.owners).run_for(60)
    world.next_at |= dict.fromkeys(world.keys_owned_by("e1"), world.now + 200)
    assert not world.revoke(()).run_without_blame(220).moves


def test_shards_that_move_as_a_fault_ends_do_not_count_against_their_executor():
    world = JobWorld(shards=24).break_executors("e1")
    world.run_until(lambda w: w.moves, within_s=30)
    assert len(world.revoke(()).run_without_blame(30).moves) == 2


@pytest.mark.heavy
@KITS
def test_a_job_that_fails_everywhere_pages_and_stops_nothing(old_kits):
    world = JobWorld(old_kits=old_kits, policy=fast_balancing_policy())
    assert "refused" in world.revoke(world.owners).run_for(50).page
    world.add_executor("e4")
    assert world.run_without_blame(60).shard_counts["e4"] == 3
    assert not regressions(world)


def test_a_failing_job_that_a_release_has_added_counts_against_it_and_moves_nothing():
    world = JobWorld().break_executors("e1", "e2")
    world.job_names = lambda executor: [] if executor == "e3" else [*"abcd"]
    assert regressions(world.run_for(60)) == {"e1": 4, "e2": 4}
    assert world.page.endswith("1 more job(s) fail.")
    assert not world.moves


def test_several_new_failures_page_although_they_are_a_small_share():
    world = JobWorld(shards=60).revoke({*"0123"})
    assert world.run_for(45).page.startswith("Job sync fails for 4 of 60")
    for times in world.failed_at.values():
        times[0] -= 900
    assert not world.run_for(3).page


def test_an_only_shard_is_tried_once_on_each_standby():
    assert JobWorld(shards=1).revoke({"0"}).run_without_blame(200).moves == ["0", "0"]


@pytest.mark.heavy
def test_a_probe_ends_the_backoff_only_once_its_job_has_worked():
    world = JobWorld(policy=fast_balancing_policy(), period_s=40).break_executors("e1")
    world.run_until(lambda w: not w.shard_counts["e1"], within_s=70)
    assert len(world.moves) == 4  # it was not refilled during the test
    for _ in range(200):
        assert world.run_for(1).shard_counts["e1"] <= 1
    world.revoke(()).run_until(lambda w: w.shard_counts["e1"] >= 3, within_s=300)


@pytest.mark.heavy
@pytest.mark.parametrize("restarted", ["e1", "e3"])
@pytest.mark.parametrize("is_probe", [False, True])
def test_a_late_cure_does_not_count_against_a_process_that_started_since(is_probe, restarted):
    world = JobWorld(policy=fast_balancing_policy()).break_executors("e1")
    if is_probe:
        world.run_until(lambda w: not w.shard_counts["e1"], within_s=45)
        world.run_until(lambda w: w.shard_counts["e1"], within_s=45)
    world.apply_command(cmd.cordon("e1"))  # a standby has no success that would clear it
    world.run_until(lambda w: w.soft_state.job_failures.awaited_from("e1"), within_s=90)
    world.stop_and_leave(restarted)
    world.add_executor(restarted).incarnation_number = 2
    for _ in range(15):
        assert ("e1" in regressions(world.run_for(1))) is (restarted != "e1")
        assert restarted in world.namespace.executors


def test_only_shards_that_are_idle_or_about_to_fail_leave():
    world = JobWorld(shards=18).break_executors("e1")
    pinned, exporting, busy, timing_out, *_ = world.keys_owned_by("e1")
    world.apply_command(cmd.pin(pinned, "e1"))
    world.attempt_s, world.run_ages = 30.0, {exporting: 200.0, busy: 0.0, timing_out: 29.0}
    assert world.run_for(45).keys_owned_by("e1") == [pinned, exporting, busy]
    assert exporting not in world.moves


def test_a_withdrawn_move_counts_against_nobody():
    world = JobWorld().break_executors("e1")
    world._follow_assignments = lambda _executor: None
    world.run_until(lambda w: w.moves, within_s=30)
    world.run_ages = dict.fromkeys(world.keys_owned_by("e1"), 5.0)
    del world.run_for(3)._follow_assignments
    assert world.run_without_blame(20).shard_counts["e1"] == 4
    assert not world.soft_state.job_failures.awaited_from("e1")


def test_an_executor_on_which_some_runs_succeed_is_left_too():
    world = JobWorld(shards=30)
    failing = world.keys_owned_by("e1")[2:]
    world.fails = lambda executor, key: executor == "e1" and key in failing
    assert world.run_for(45).shard_counts["e1"] == 0


def test_peers_that_have_just_failed_must_first_work_for_a_while():
    world = JobWorld()
    world.revoke(world.owners).run_for(30)
    assert not world.break_executors("e1").run_for(100).moves
    assert world.run_for(50).shard_counts["e1"] == 0


def test_a_failing_probe_that_cannot_leave_does_not_pass():
    world = JobWorld(policy=fast_balancing_policy()).break_executors("e1")
    world.run_until(lambda w: not w.shard_counts["e1"], within_s=45)
    world.run_until(lambda w: w.shard_counts["e1"], within_s=45)
    world.run_ages = dict.fromkeys(world.keys_owned_by("e1"), 200.0)
    for _ in range(60):
        assert world.run_for(1).backed_off == {"e1"}


def test_shards_stay_if_no_peer_has_room():
    world = JobWorld(policy=replace(NO_BALANCING, max_shards_per_executor=4))
    assert not world.break_executors("e1").run_without_blame(60).moves
    assert world.page


def test_a_report_need_not_list_its_failures():
    world = JobWorld()
    send_heartbeat(world, "e1", jobs={"sync": JobReport(shards=4, failing=4, failing_s=60)})
    assert world.page == "Job sync fails for 4 of 12 shard(s)."


def status(**fields):
    failures = {"0": FailedJob(100.0, 100.0)}
    return JobHealth(
        **{"shards": 4, "failing": 4, "failing_since": 100.0, "failures": failures} | fields
    )


@pytest.mark.parametrize(
    ("other", "was_outage", "expected"),
    [
        (status(), False, False),  # all were replaced by a broken release
        (status(), True, True),
        (status(version="old"), False, True),
        (status(is_established=True), False, True),
        (status(is_established=True, failing=1, worked_at=90.0), False, True),
        (status(is_established=True, failing=1, worked_at=110.0), True, False),
    ],
)
def test_an_outage_needs_a_failure_outside_the_new_release(other, was_outage, expected):
    assert is_outage([status(), other], was_outage=was_outage) == expected


@pytest.mark.parametrize(("failing", "expected"), [(2, False), (3, True)])
def test_a_few_first_runs_of_a_rare_job_count_if_none_has_worked(failing, expected):
    rare = status(shards=100, failing=failing, regressed=failing)
    assert rare.counts_against_release == expected
    assert not replace(rare, worked_at=0.0).counts_against_release
    assert replace(rare, late=90).fails_for_most == expected
