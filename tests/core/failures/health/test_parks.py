"""When a parked shard is retried."""

from coordinator.core.failures.health.parks import Parks
from coordinator.core.model.shard import Shard, Strike, StrikeKind


def parked(kind, epoch=1):
    return Shard(key="a", epoch=epoch).replace(strikes=(Strike(kind=kind, executor="e", at_ms=0),))


def test_a_dead_shard_waits_for_a_twentieth_of_its_downtime_within_limits():
    parks, now, retries = Parks(), 0.0, 0
    while now < 86_400:
        parks.begin(
            parked(StrikeKind.FAILED_START, retries), fleet_id=0, failing_since=0, parked_at=now
        )
        assert 22.5 <= parks.retry_at("a") - now <= min(max(now / 20, 25), 300)
        now, retries = parks.retry_at("a"), retries + 1
    assert 340 <= retries <= 365


def test_a_park_for_crashes_doubles_and_outlasts_a_deploy():
    parks = Parks()
    for minutes in (10, 20, 40, 80, 160, 320, 320):
        parks.begin(parked(StrikeKind.CRASH), fleet_id=0, failing_since=0, parked_at=0)
        parks.follow_fleet(fleet_id=1, now=1)
        assert parks.retry_at("a") == 60 * minutes
