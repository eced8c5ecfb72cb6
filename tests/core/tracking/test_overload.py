"""When a full executor is due to shed load, and what only looks like an overload."""

from dataclasses import replace

import pytest

from coordinator.core.tracking.loads.surge import find_changes
from coordinator.core.tracking.overload import OverloadTracker, Usage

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


def test_rounds_become_rarer_while_the_executor_stays_full():
    heartbeats, waits_s = Heartbeats(), []
    for _ in range(5):
        waits_s.append(heartbeats.seconds_until_due())
        heartbeats.tracker.end_round("a")
    assert waits_s == [4, 2, 2, 4, 4]
    heartbeats.send(count=10, used=0.8)
    assert heartbeats.seconds_until_due() == 4


def test_even_very_slow_starts_delay_a_relief_by_only_a_minute():
    assert Heartbeats().seconds_until_due(pause_s=100.0) == 60


def test_only_a_second_reading_just_below_full_ends_an_overload():
    heartbeats = Heartbeats()
    heartbeats.seconds_until_due()
    assert [heartbeats.send(used=0.94), heartbeats.send(used=0.94)] == [True, False]


def test_one_long_stall_is_no_overload():
    assert not Heartbeats().send(after_s=8.0, used=1.0)


def test_an_early_heartbeat_does_not_end_an_overload():
    heartbeats = Heartbeats()
    heartbeats.seconds_until_due()
    assert heartbeats.send(after_s=0.01, used=0.0)


@pytest.mark.parametrize(("used", "wait_s"), [(0.6, 4), (0.75, 4), (0.9, 2)])
def test_the_full_part_of_the_previous_heartbeat_counts(used, wait_s):
    heartbeats = Heartbeats()
    heartbeats.send(used=used)
    assert heartbeats.seconds_until_due() == wait_s


def test_a_fleet_that_is_often_full_by_chance_waits_longer():
    heartbeats = Heartbeats()
    for used in [0.5, 1.0, 0.6] * 50:
        heartbeats.send(used=used)
    assert heartbeats.seconds_until_due() >= 8


def test_old_noise_is_forgotten():
    heartbeats = Heartbeats()
    for used in [0.3, 1.0] * 300:
        heartbeats.send(used=used)
    heartbeats.send(count=2000)
    assert heartbeats.seconds_until_due() == 4


def test_drops_after_a_start_or_a_move_are_not_noise():
    heartbeats = Heartbeats()
    for _ in range(30):
        heartbeats.tracker.forget("a")
        for used, shards in [(0.9, 10), (0.1, 10), (0.9, 10), (0.1, 5)]:
            heartbeats.send(used=used, shards=shards)
    heartbeats.send(count=10)
    assert heartbeats.seconds_until_due() == 4


@pytest.mark.parametrize(
    ("loads", "means", "own", "together"),
    [
        ([0.97, 0.03, 0, 0], [0.5, 0.01, 0.01, 0.01], {"a": 0.97}, {}),
        ([0.96, 0.02, 0.02, 0], [0.5, 0.01, 0.01, 0.01], {"a": 0.96}, {}),
        ([0.5, 0.49, 0.01, 0], [0.5, 0.01, 0.01, 0.01], {"a": 0.5, "b": 0.49}, {}),
        ([0.99, 0.01, 0, 0], [0.5, None, 0.0, 0.0], {"a": 0.99, "b": 0.01}, {}),
        ([0.88, 0.06, 0.06, 0], [0.5, 0.01, 0.01, 0.01], {"a": 0.88}, dict.fromkeys("bcd", 0.04)),
    ],
    ids=["one job by chance", "a few more jobs", "surge", "unmeasured", "slower executor"],
)
def test_a_sample_shows_light_shards_only_as_a_group(loads, means, own, together):
    changes = find_changes(dict(zip("abcd", loads, strict=True)), means, chance=0.03)
    assert changes == (own, pytest.approx(together))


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
