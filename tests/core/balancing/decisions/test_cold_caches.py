"""Moves that fill their targets do not sustain themselves."""

import pytest

from coordinator.core.balancing.trackers.overload import WAIT_MAX_S, OverloadTracker, Usage
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import Pool
from coordinator.core.queries.holds import remedy
from coordinator.core.queries.pools import executors_needed
from tests.core.builders import balancer_policy
from tests.core.controller.feedback import Hosts
from tests.core.queries.findings import holds_by_name


def overloaded_fleet(size=16, **arguments):
    world = Hosts(size, use=0.8, age_s=300, **arguments)
    world.cold = 2.0
    world.scale(world.keys_owned_by("e1"), 1.5)
    return world


def play_until_the_pool_waits(world):
    for _ in range(100):
        if hold := holds_by_name(world.play(2)).get("saturated/shared_wait"):
            return hold
    raise AssertionError("the pool never waited")


@pytest.mark.heavy
def test_a_busy_fleet_comes_to_rest_and_says_why_it_waits():
    world = overloaded_fleet()
    assert "saturated/shared_wait" not in holds_by_name(world.play(2))
    assert world.play(4).started_handoffs(world.changed_at)
    hold = play_until_the_pool_waits(world)
    assert not hold.needs_attention
    assert "move_cost_s" in remedy("jobs", hold.reason)
    world.play(500)
    assert not world.started_handoffs(world.now - 200)
    assert max(world.used.values()) < 1.0


def test_another_pool_is_relieved_as_quickly_as_ever():
    pools = (Pool(name="eu", keys=tuple(map(str, range(48))), zones=("eu",)),)
    world = overloaded_fleet(policy=Policy(pools=pools), zones=("us", "us", "us", "eu"))
    play_until_the_pool_waits(world)
    keys = world.keys_owned_by("e4")
    world.scale(keys, 1.5)
    assert world.play(6).keys_owned_by("e4") != keys


@pytest.mark.heavy
def test_the_wait_does_not_delay_the_advice_to_add_executors():
    world = overloaded_fleet(policy=balancer_policy(high_mark=0.9))
    play_until_the_pool_waits(world)
    world.scale(world.demand, 1.5)
    world.play(40)
    assert executors_needed(world.namespace, world.soft_state, world.fleet_totals()) > 16


def test_after_a_spike_a_new_overload_is_relieved_in_seconds_and_no_wait_is_shown():
    world = Hosts(16, use=0.72, age_s=120)
    world.scale(world.keys_owned_by("e1"), 1.5)
    world.cold = 3.0
    play_until_the_pool_waits(world)
    world.cold = 0.0
    world.play(180)
    name = max(world.used, key=world.used.get)
    world.scale(world.keys_owned_by(name), 1.1 / world.used[name])
    for _ in range(4):
        assert "saturated/shared_wait" not in holds_by_name(world.play(2))
    assert world.used[name] < 1.0


class WaitingPool:
    """The overloads of a pool whose rounds have raised the shared wait to its maximum."""

    def __init__(self):
        self.tracker, self.now = OverloadTracker(), 0
        for number in range(8):
            source, target = f"source {number}", f"source {number + 1}"
            while source not in self.tracker.due:
                self.play(1, full=[source], idle=[target])
            self.tracker.pass_on_backoff(source, [target])
            self.tracker.end_round(source)
            self.tracker.executors[target].backoff = 1.0

    def play(self, seconds, full=(), idle=()):
        for _ in range(seconds):
            self.now += 1
            for name in (*full, *idle):
                usage = Usage(float(name in full), backlog=0.0, pause_s=0.1, shards=10)
                self.tracker.observe(name, usage, self.now, interval_s=1.0)

    def wait_s(self):
        """The shared wait that a new overload meets."""
        self.play(1, full=["new"])
        return self.tracker.executors["new"].shared_s


def play_bursts(pool, minutes, burst_s):
    for _ in range(minutes):
        name = f"burst at {pool.now}"
        pool.play(burst_s, full=[name])
        pool.play(60 - burst_s)


@pytest.mark.parametrize(
    ("play", "expected_s"),
    [
        pytest.param(lambda pool: pool.play(115), WAIT_MAX_S, id="not yet calm"),
        pytest.param(lambda pool: pool.play(120), 3, id="calm"),
        pytest.param(lambda pool: play_bursts(pool, 2, burst_s=2), 3, id="spikes"),
        pytest.param(lambda pool: pool.play(180, full=["no room"]), 3, id="one stays full"),
        pytest.param(lambda pool: play_bursts(pool, 5, burst_s=20), WAIT_MAX_S, id="bursts"),
        pytest.param(lambda pool: play_bursts(pool, 60, burst_s=20), 3, id="an hour of bursts"),
        pytest.param(
            lambda pool: (pool.play(120), play_bursts(pool, 1, burst_s=20)), 3, id="a later burst"
        ),
    ],
)
def test_the_wait_ends_after_two_calm_minutes_and_fades_without_them(play, expected_s):
    pool = WaitingPool()
    play(pool)
    assert pool.wait_s() == expected_s
