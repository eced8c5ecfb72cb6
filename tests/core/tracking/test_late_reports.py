"""A late heartbeat renews its lease, but most of its loads are skipped.

Each executor here owns a shard that it has not listed yet, as during bulk work. The leader then
asks for the list in every heartbeat.
"""

from unittest.mock import Mock

import pytest

from coordinator.core.balancing.decisions.planner_input import build_planner_input
from coordinator.core.planner import run_to_completion
from coordinator.core.tracking.intake import can_list_wait, record_heartbeat
from tests.core.builders import namespace_of, state_with
from tests.core.heartbeats import NOW, build_heartbeat, new_soft_state, reported_loads

INTERVAL_S = 2.0


class Leader:
    """The soft state for the executor e1, which owns the shards "0", "1" and "2"."""

    def __init__(self):
        state = state_with(executors=1, shards=3)
        self.namespace, self.soft = namespace_of(state), new_soft_state(state)
        self.now, self._sequence = NOW, 0

    def receive(self, loads, *, is_late):
        self.now += INTERVAL_S
        self._sequence += 1
        heartbeat = build_heartbeat(
            sequence=self._sequence,
            shards=reported_loads(loads),
            received_at=self.now,
            is_late=is_late,
        )
        assert record_heartbeat(self.namespace, self.soft, heartbeat)

    def receive_unread(self):
        self.now += INTERVAL_S
        self._sequence += 1
        heartbeat = build_heartbeat(
            sequence=self._sequence, shards=None, received_at=self.now, is_list_unread=True
        )
        assert record_heartbeat(self.namespace, self.soft, heartbeat)


@pytest.mark.parametrize(("is_late", "recorded"), [(False, 20), (True, 4)])
def test_one_late_report_in_five_is_recorded_and_no_load_goes_stale(is_late, recorded):
    leader = Leader()
    for _ in range(20):
        leader.receive({"0": 1.0, "1": 1.0}, is_late=is_late)
        assert leader.soft.reports.interval_s(leader.namespace, "e1") == 0.0
        assert not leader.soft.leases.is_silent("e1", ttl_s=INTERVAL_S, now=leader.now)
        before_next = leader.now + INTERVAL_S
        planned = run_to_completion(build_planner_input(leader.namespace, leader.soft, before_next))
        assert planned.stale_ratio == pytest.approx(1 / 3)  # the unlisted shard
    assert leader.soft.loads.report_count == recorded


@pytest.mark.parametrize(
    ("age_s", "failing", "starting", "waits"),
    [
        (4.0, [], [], True),
        (4.0, ["e2"], ["e2"], True),
        (6.0, [], [], False),
        (4.0, ["e1"], [], False),
        (4.0, [], ["e1"], False),
    ],
)
def test_which_lists_of_a_very_large_namespace_wait(age_s, failing, starting, waits):
    leader = Leader()
    assert not can_list_wait(leader.namespace, leader.soft, "e1", leader.now)
    leader.receive({"0": 1.0}, is_late=False)
    leader.soft.tasks = Mock(executors=failing)
    leader.soft.starts = Mock(by_executor=lambda: starting)
    assert can_list_wait(leader.namespace, leader.soft, "e1", leader.now + age_s) is waits


def test_a_late_report_of_an_executor_at_rest_is_recorded():
    """The executor would not repeat it."""
    leader = Leader()
    for _ in range(3):
        leader.receive(dict.fromkeys("012", 1.0), is_late=True)
    assert leader.soft.loads.report_count == 3


def test_a_spike_after_skipped_reports_weighs_no_more_than_usual():
    def mean_after_spike(*, is_late):
        leader = Leader()
        for _ in range(300):
            leader.receive({"0": 1.0}, is_late=False)
        for load in (1.0, 1.0, 1.0, 1.0, 100.0):
            leader.receive({"0": load}, is_late=is_late)
        return leader.soft.loads.smoothed("0")

    assert mean_after_spike(is_late=True) == pytest.approx(mean_after_spike(is_late=False), 0.01)


def test_a_skipped_report_does_not_confirm_a_stray_that_has_stopped():
    leader = Leader()
    leader.receive({"0": 1.0, "released": 1.0}, is_late=False)
    for _ in range(6):
        leader.receive({"0": 1.0}, is_late=True)
        assert [*leader.soft.strays.confirmed(leader.namespace, leader.now)] == []


def test_an_unread_list_renews_the_lease_and_is_requested_until_one_is_recorded():
    leader = Leader()
    leader.receive(dict.fromkeys("012", 1.0), is_late=False)
    assert leader.soft.reports.interval_s(leader.namespace, "e1") > 0.0
    for _ in range(10):
        leader.receive_unread()
        assert leader.soft.reports.interval_s(leader.namespace, "e1") == 0.0
        assert not leader.soft.leases.is_silent("e1", ttl_s=INTERVAL_S, now=leader.now)
    # The loads keep their values, and the balancer knows that they are old.
    planned = run_to_completion(build_planner_input(leader.namespace, leader.soft, leader.now))
    assert (leader.soft.loads.smoothed("0"), planned.stale_ratio) == (1.0, 1.0)
    leader.receive(dict.fromkeys("012", 1.0), is_late=False)
    assert leader.soft.reports.interval_s(leader.namespace, "e1") > 0.0


def test_an_unread_list_does_not_confirm_a_stray():
    leader = Leader()
    leader.receive({"0": 1.0, "released": 1.0}, is_late=False)
    for _ in range(4):
        leader.receive_unread()
        assert [*leader.soft.strays.confirmed(leader.namespace, leader.now)] == []


def test_an_unread_list_does_not_complete_a_start_for_a_new_leader():
    leader = Leader()
    leader.soft.starts.confirm = Mock()
    leader.receive_unread()
    leader.soft.starts.confirm.assert_not_called()
