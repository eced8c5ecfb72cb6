"""When a full executor is due to shed load, and what only looks like an overload."""

from dataclasses import replace

import pytest

from coordinator.core.balancing.trackers.overload import OverloadTracker, Usage

INTERVAL_S = 2.0
NORMAL = Usage(used=0.7, backlog=0.0, pause_s=0.05, shards=10)


class Heartbeats:
    """Sends the heartbeats of "a", beside those of a steady peer."""

    def __init__(self, peer=NORMAL):
        self.now, self.peer = 0.0, peer
        self.tracker = OverloadTracker()
        self.send(count=150)

    def send(self, count=1, after_s=INTERVAL_S, **usage):
        """Return whether "a" is due afterwards."""
        for _ in range(count):
            self.now += after_s
            self.tracker.observe("peer", self.peer, self.now, INTERVAL_S)
            self.tracker.observe("a", replace(NORMAL, **usage), self.now, INTERVAL_S)
        return "a" in self.tracker.due

    def seconds_until_due(self, **usage):
        return INTERVAL_S * next(n for n in range(1, 40) if self.send(used=1.0, **usage))


@pytest.mark.parametrize(("pause_s", "wait_s"), [(0.05, 4), (3.0, 24), (100.0, 60), (None, 60)])
def test_the_wait_is_eight_pauses_within_its_bounds(pause_s, wait_s):
    assert Heartbeats().seconds_until_due(pause_s=pause_s) == wait_s


@pytest.mark.parametrize(("calm_s", "wait_s"), [(20, 48), (60, 12), (100, 4)])
def test_each_round_doubles_the_wait_and_time_left_halves_it(calm_s, wait_s):
    heartbeats, waits_s = Heartbeats(), []
    for _ in range(5):
        waits_s.append(heartbeats.seconds_until_due())
        heartbeats.tracker.end_round("a")
    assert waits_s == [4, 4, 6, 12, 24]
    heartbeats.send(count=calm_s // 2)
    assert heartbeats.seconds_until_due() == pytest.approx(wait_s, abs=INTERVAL_S)


def test_a_target_waits_as_long_as_its_source_would():
    heartbeats = Heartbeats()
    heartbeats.tracker.end_round("peer")
    heartbeats.tracker.pass_on_backoff("peer", ["a", "not heard yet"])
    assert heartbeats.seconds_until_due() == 12


def overload_others(heartbeats, count, *, took_s_ago, pool=NORMAL.pool):
    """Give a round each to new executors, which took shards this long before they became full."""
    tracker, usage = heartbeats.tracker, replace(NORMAL, pool=pool)
    for _ in range(count):
        name = f"other {len(tracker.executors)}"
        tracker.observe(name, usage, heartbeats.now - took_s_ago, INTERVAL_S)
        tracker.pass_on_backoff("peer", [name])
        tracker.observe(name, replace(usage, used=1.0), heartbeats.now, INTERVAL_S)
        tracker.end_round(name)


@pytest.mark.parametrize(
    ("following", "independent", "calm_s", "wait_s"),
    [(1, 0, 0, 4), (4, 0, 0, 24), (20, 0, 0, 60), (0, 9, 0, 4), (4, 2, 0, 6), (4, 0, 1800, 4)],
)
def test_a_pool_waits_longer_while_rounds_fill_their_targets(
    following, independent, calm_s, wait_s
):
    heartbeats = Heartbeats()
    overload_others(heartbeats, following, took_s_ago=10)
    overload_others(heartbeats, independent, took_s_ago=100)
    heartbeats.send(count=calm_s // 2)
    assert heartbeats.seconds_until_due() == wait_s
    heartbeats.tracker.end_round("a")
    assert heartbeats.seconds_until_due() == wait_s


@pytest.mark.parametrize(("pool", "wait_s", "part"), [("eu", 24, 0.1), ("us", 4, 0.25)])
def test_only_that_pool_waits_and_sheds_less(pool, wait_s, part):
    heartbeats = Heartbeats()
    overload_others(heartbeats, 4, took_s_ago=10, pool="eu")
    assert heartbeats.seconds_until_due(pool=pool) == wait_s
    overload = heartbeats.tracker.executors["a"]
    assert overload.part_to_shed(idlest=0.8) == pytest.approx(part)
    overload.to_shed -= 0.2  # in a plan that a limit cut short
    assert overload.part_to_shed(idlest=0.8) > 0.0


@pytest.mark.parametrize(("used", "is_due"), [(0.93, True), (0.7, False)])
def test_one_reading_just_below_full_does_not_end_a_long_overload(used, is_due):
    heartbeats = Heartbeats()
    heartbeats.send(count=10, used=1.0)
    assert heartbeats.send(used=used) == is_due


@pytest.mark.parametrize("before", [{"shards": 20}, {"pause_s": None}], ids=str)
def test_drops_after_a_move_or_an_unmeasured_heartbeat_are_not_noise(before):
    heartbeats = Heartbeats()
    for _ in range(30):
        heartbeats.send(used=0.9, **before)
        heartbeats.send(used=0.1)
    assert heartbeats.seconds_until_due() == 4


def test_one_long_stall_is_no_overload():
    assert not Heartbeats().send(after_s=8.0, used=1.0)


def test_an_early_heartbeat_does_not_end_an_overload():
    heartbeats = Heartbeats()
    heartbeats.seconds_until_due()
    assert heartbeats.send(after_s=0.01, used=0.0)


def test_a_fleet_that_is_often_full_by_chance_waits_longer():
    heartbeats = Heartbeats()
    for used in [0.3, 1.0, 0.3] * 50:
        heartbeats.send(used=used)
    assert heartbeats.seconds_until_due() >= 8


def test_old_noise_is_forgotten():
    heartbeats = Heartbeats()
    for used in [0.3, 1.0] * 300:
        heartbeats.send(used=used)
    heartbeats.send(count=2000)
    assert heartbeats.seconds_until_due() == 4


@pytest.mark.parametrize(
    ("backlogs", "peer_backlog", "is_due"),
    [
        ([10, 20], 0, True),
        ([20] * 30, 0, True),
        ([1, 2, 3], 0, False),
        ([100] * 20, 100, False),
        ([20] * 30, 15, False),
        ([*range(100, 40, -5)], 0, False),
        ([0, 20, 40, 60] * 3, 0, False),
    ],
    ids=[
        "growing",
        "constant",
        "tiny",
        "like the peer's",
        "a little above it",
        "shrinking",
        "batches",
    ],
)
def test_only_an_unusual_backlog_is_an_overload(backlogs, peer_backlog, is_due):
    heartbeats = Heartbeats(replace(NORMAL, backlog=peer_backlog))
    results = [heartbeats.send(backlog=backlog) for backlog in backlogs]
    assert results[-1] == is_due
