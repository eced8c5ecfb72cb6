"""A drain is fast while starts are quick, and fails few of them if a database has a limit."""

import pytest

from tests.fleet.drains import UNPACED, Database, run_drain

pytestmark = pytest.mark.long

TENANTS = 400


@pytest.mark.parametrize(
    ("start", "disturbance", "within_s"),
    [
        ("block", {}, 4),
        ("block", {"broken_ratio": 0.05}, 4),
        ("setup", {"broken_ratio": 0.05}, 4),
        ("block", {"elect_after_s": 0.5}, 7),
    ],
)
async def test_quick_starts_do_not_wait_for_heartbeats(start, disturbance, within_s):
    result = await run_drain(Database(), start, tenants_each=TENANTS, **disturbance)
    assert result.seconds < within_s


async def test_a_changed_limit_still_counts_for_a_heartbeat():
    policy = {"drain_in_flight": 10}
    result = await run_drain(Database(0.01), "block", tenants_each=100, policy=policy)
    assert result.seconds > 10


@pytest.mark.parametrize("policy", [None, UNPACED])
@pytest.mark.parametrize(
    ("database", "failed_max"),
    [
        (Database(0.1, connections=100), 0),
        (Database(0.1, connections=40), 64),
        (Database(0.1, pool=10, timeout_s=1.0), 0),
    ],
)
async def test_a_shared_database_fails_at_most_one_round_of_starts(database, failed_max, policy):
    result = await run_drain(database, "block", tenants_each=TENANTS, policy=policy)
    assert result.failed_starts <= failed_max


async def test_starts_that_succeed_at_a_second_attempt_slow_the_drain_down():
    result = await run_drain(Database(0.02, loads_per_s=100), "setup", tenants_each=TENANTS)
    assert 0 < result.failed_starts < TENANTS / 4
