"""Executors that have yet to join must not keep an overloaded leader busy.

A first join that times out backs off for seconds. After any other failure, or once the executor has
joined, it retries within a heartbeat interval. The tests run on virtual time.
"""

import asyncio

import pytest

from shard_coordinator.transport import TransportFailed
from tests.client.fake_coordinator import FakeCoordinator


async def count_failing_heartbeats(fake, monkeypatch, *, has_timed_out):
    """Fail every request for 200 s, and count the heartbeats."""
    attempts = []

    async def fail(_method, url, **_options):
        attempts.append(url.endswith("/heartbeat"))
        raise TransportFailed("failed", was_sent=has_timed_out, has_timed_out=has_timed_out)

    with monkeypatch.context() as patch:
        patch.setattr(fake, "request", fail)
        await asyncio.sleep(200)
    return sum(attempts)


@pytest.mark.parametrize("has_timed_out", [True, False])
async def test_a_first_join_backs_off_only_after_timeouts(virtual_time, monkeypatch, has_timed_out):
    fake = FakeCoordinator(virtual_time)
    counting = asyncio.create_task(
        count_failing_heartbeats(fake, monkeypatch, has_timed_out=has_timed_out)
    )
    await asyncio.sleep(0)  # let the task make requests fail before the executor joins
    async with fake.executor(join_timeout_s=300):
        # With the backoff, 200 s hold fewer than 80 attempts. Without it they hold more.
        has_backed_off = await counting < 80
        assert has_backed_off is has_timed_out


async def test_an_executor_that_has_joined_retries_within_its_interval(virtual_time, monkeypatch):
    fake = FakeCoordinator(virtual_time)
    async with fake.executor():
        # At least one attempt every 2 s, which is more than the backoff above allows.
        assert await count_failing_heartbeats(fake, monkeypatch, has_timed_out=True) >= 100
