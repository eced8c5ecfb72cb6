"""Executors that have yet to join must not keep an overloaded leader busy.

A first join that times out backs off for seconds. After any other failure, or once the executor has
joined, it retries within a heartbeat interval. The tests run on virtual time.

`fake` is a scripted coordinator, whose `request` method receives the executor's requests.
"""

import asyncio

import pytest

from shard_coordinator.network.transport import TransportFailed
from tests.client.fake_coordinator import FakeCoordinator
from tests.client.transports import route_of

OUTAGE_S = 200


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.heartbeat_interval_s = 1.0
    return coordinator


async def count_failing_heartbeats(fake, monkeypatch, *, has_timed_out):
    """Fail every request for `OUTAGE_S`, and count the heartbeats."""
    routes = []

    async def fail(_method, url, **_options):
        routes.append(route_of(url))
        raise TransportFailed("failed", was_sent=has_timed_out, has_timed_out=has_timed_out)

    with monkeypatch.context() as patch:
        patch.setattr(fake, "request", fail)
        await asyncio.sleep(OUTAGE_S)
    return routes.count("heartbeat")


@pytest.mark.parametrize("has_timed_out", [True, False])
async def test_a_first_join_backs_off_only_after_timeouts(fake, monkeypatch, has_timed_out):
    counting = asyncio.create_task(
        count_failing_heartbeats(fake, monkeypatch, has_timed_out=has_timed_out)
    )
    await asyncio.sleep(0)  # let the task make requests fail before the executor joins
    async with fake.new_executor(join_timeout_s=300):
        mean_delay_s = OUTAGE_S / await counting
    if has_timed_out:
        assert mean_delay_s > 2.5 * fake.heartbeat_interval_s
    else:
        assert mean_delay_s <= fake.heartbeat_interval_s


async def test_an_executor_that_has_joined_retries_within_its_interval(fake, monkeypatch):
    async with fake.new_executor():
        attempts = await count_failing_heartbeats(fake, monkeypatch, has_timed_out=True)
        assert attempts >= OUTAGE_S / fake.heartbeat_interval_s
