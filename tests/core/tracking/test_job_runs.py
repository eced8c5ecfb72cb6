"""The leader's rules for requested runs: offers, reports, losses and limits."""

from dataclasses import replace

import pytest

from coordinator.core.tracking import job_runs
from coordinator.core.tracking.job_runs import REPEAT_OFFER_S, UNCONFIRMED_S, Run, RunState
from coordinator.core.tracking.jobs import JobTracker
from tests.core import builders as build
from tests.core import command_builders as cmd


class Leader:
    """e1 owns the shards a and b."""

    def __init__(self):
        self.state = build.state_with(executors=3, shards=0)
        build.apply_ok(self.state, cmd.declare_shards("a", "b"))
        build.assign_shards(self.state, ("a", "e1"), ("b", "e1"))
        self.namespace, self.runs, self.now = build.namespace_of(self.state), JobTracker().runs, 0

    def add(self, run_id="1", key="a"):
        run = Run(id=run_id, job="sync", key=key, requested_ms=1)
        return self.runs.add(self.namespace.shards[key], run, self.now)

    def offer(self, executor="e1"):
        has_offers = self.runs.has_offers(self.namespace, executor, self.now)
        offers = self.runs.offer(self.namespace, executor, self.now)
        assert has_offers == bool(offers)
        return offers

    def deliver(self, *args):
        self.add(*args)
        return self.offer()[0]

    def report(self, run, state, executor="e1", **changes):
        report = replace(run, state=RunState(state), **changes)
        self.runs.record(self.namespace, executor, [report], self.now)

    def state_of(self, run_id="1"):
        self.now += 1
        request = self.runs.find(self.namespace, run_id, self.now)
        return request and request.run.state

    def move(self):
        build.apply_ok(self.state, cmd.move_shard("a", "e2"))
        build.acknowledge_release(self.state, "a")
        self.now += 1


@pytest.fixture
def leader():
    return Leader()


def test_requests_join_only_until_the_first_is_offered(leader):
    assert leader.add("1") is leader.add("2")
    (run,) = leader.offer()
    leader.add("3")
    leader.report(run, "succeeded")
    assert [*map(leader.state_of, "123")] == ["succeeded", "succeeded", "waiting"]


def test_a_waiting_request_is_offered_again_after_a_while_and_to_the_next_owner(leader):
    run = leader.deliver()
    leader.report(run, "waiting")
    assert leader.offer() == leader.offer("e2") == []
    leader.now += REPEAT_OFFER_S
    assert leader.offer() == [run]
    leader.report(run, "waiting")
    leader.move()
    leader.report(run, "running")
    assert (len(leader.offer()), len(leader.offer("e2"))) == (0, 1)
    leader.report(run, "lost")
    assert leader.state_of() == "waiting"


@pytest.mark.parametrize(
    ("state", "changes"),
    [
        ("waiting", {}),
        ("succeeded", {"executor": "e3"}),
        ("succeeded", {"key": "b"}),
        ("succeeded", {"key": "unknown"}),
    ],
)
def test_a_late_or_foreign_report_changes_nothing(leader, state, changes):
    run = leader.deliver()
    leader.report(run, "running")
    leader.report(run, state, **changes)
    assert leader.state_of() == "running"


def test_a_run_is_lost_for_good_with_its_shard(leader):
    run = leader.deliver()
    leader.report(run, "running")
    leader.move()
    assert leader.offer("e2") == []
    leader.report(run, "succeeded")
    assert leader.state_of() == "lost"


def test_a_waiting_request_is_lost_if_its_shard_is_parked_or_no_owner_confirms_it(leader):
    confirmed = leader.deliver("1")
    leader.add("2")
    leader.add("3", "b")
    build.apply_ok(leader.state, cmd.park("b"))
    assert [*map(leader.state_of, "123")] == ["waiting", "waiting", "lost"]
    leader.now += UNCONFIRMED_S
    leader.report(confirmed, "waiting")
    assert [*map(leader.state_of, "12")] == ["waiting", "lost"]


def test_requests_offers_and_results_are_bounded(leader, monkeypatch):
    monkeypatch.setattr(job_runs, "REQUESTS_MAX", 2)
    monkeypatch.setattr(job_runs, "OFFERS_MAX", 1)
    first, second = leader.deliver("1"), leader.deliver("2")
    assert leader.add("3") is None
    leader.report(first, "waiting", id="3")
    assert leader.state_of("3") is None
    for run in (first, second, replace(first, id="3")):
        leader.report(run, "failed")
    assert [*map(leader.state_of, "123")] == [None, "failed", "failed"]
