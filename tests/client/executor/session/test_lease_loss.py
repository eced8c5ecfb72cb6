"""When the policy `on_lease_loss = "continue"` keeps shards running, and when it does not.

With it, a lease that expires while no quorum is reachable becomes CONTINUED: shards keep running,
but none start. A sign of a working coordinator before the expiry makes it LOST instead, and the
shards stop. A CONTINUED lease becomes LOST if the coordinator rejects the executor.

`fake` is a scripted coordinator on virtual time, with a lease of 10 s and a heartbeat every 10 ms.
While `fake.heartbeat_override` or `poll_override` is set, it is the response to every such request.
`fake.clock.skip` advances the lease's clock without running timers, like a paused process.
`callback_log` records the start and stop callbacks and the `Shard` handles that they receive. A
handle's `may_act()` says whether the executor may work on the shard now.

`fake.assign` replaces all of the executor's assignments. `leave_timeout_s` limits the time that an
executor takes to exit, and is short so that tests end quickly during an outage.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import IncarnationClosed, LeaseState
from shard_coordinator.network.transport import Response
from tests.client.assignments import to_run
from tests.client.fake_coordinator import LEASE_TTL_S, FakeCoordinator, error_response
from tests.waiting import until


@pytest.fixture
async def fake(virtual_time):
    coordinator = FakeCoordinator(virtual_time)
    coordinator.on_lease_loss = "continue"
    coordinator.assign(a=to_run(epoch=5))
    return coordinator


async def begin_outage(fake, executor):
    """Make every node unreachable, and skip 90 % of the lease.

    The executor continues only if it has seen heartbeats fail, so some are sent between the skips.
    """
    await until(executor.running)
    fake.is_down = True
    fake.clock.skip(0.3 * LEASE_TTL_S)
    await asyncio.sleep(0.1)
    fake.clock.skip(0.3 * LEASE_TTL_S)
    await asyncio.sleep(0.1)
    fake.clock.skip(0.3 * LEASE_TTL_S)


async def run_outage_until_continued(fake, executor):
    await begin_outage(fake, executor)
    await until(lambda: executor.lease_state is LeaseState.CONTINUED)


async def test_shards_continue_when_no_node_is_reachable(fake, callback_log):
    states = []
    async with fake.new_executor(
        callback_log, leave_timeout_s=0.2, on_lease=states.append
    ) as executor:
        await run_outage_until_continued(fake, executor)
        fake.clock.skip(10 * LEASE_TTL_S)
        await asyncio.sleep(0.1)
        shard = callback_log.latest_handle("a")
        assert shard.may_act()
        assert shard.lease_left_s == 0.0  # the shard may have another owner by now
        assert states[-1] is LeaseState.CONTINUED
        assert LeaseState.LOST not in states
        fake.is_down = False
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
        await until(lambda: len(executor.running()) == 2)
        assert callback_log.names_for("a") == ["start"]


async def test_repeated_cancellation_during_shutdown_revokes_continued_shards(fake, callback_log):
    async def slow_stop(_):
        await asyncio.sleep(0.3)

    async def run_executor():
        async with fake.new_executor(
            callback_log, leave_timeout_s=5.0, on_stop=slow_stop
        ) as executor:
            await run_outage_until_continued(fake, executor)
            fake.clock.skip(10 * LEASE_TTL_S)
            is_continued.set()
            await asyncio.sleep(10)

    is_continued = asyncio.Event()
    executor_task = asyncio.create_task(run_executor())
    async with asyncio.timeout(5):
        await is_continued.wait()
    shard = callback_log.latest_handle("a")
    assert shard.may_act()
    # The first cancellation begins the shutdown, and the others interrupt it.
    for _ in range(20):
        executor_task.cancel()
        await asyncio.sleep(0)
    with contextlib.suppress(asyncio.CancelledError):
        await executor_task
    # Nothing watches the lease after this, so it would continue forever.
    assert not shard.may_act()


async def test_nothing_starts_while_continued(fake):
    async with fake.new_executor(leave_timeout_s=0.2) as executor:
        await run_outage_until_continued(fake, executor)
        # Polls succeed again and assign "b". Heartbeats get no renewal, and no rejection either.
        fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
        fake.heartbeat_override = error_response(503, "recovering")
        fake.is_down = False
        await fake.wait_for_polls(2)
        assert executor.lease_state is LeaseState.CONTINUED
        assert executor.running() == {"a": 5}


@pytest.mark.parametrize("begins_at_s", [4.1, 4.5, 5.0, 5.5, 5.9])
@pytest.mark.parametrize(("outage_s", "is_stopped"), [(6.0, False), (9.0, True)])
async def test_the_default_lease_outlasts_the_documented_outage(
    fake, callback_log, begins_at_s, outage_s, is_stopped
):
    """docs/failures.md promises 6 s, wherever the outage begins between two heartbeats."""
    fake.on_lease_loss, fake.heartbeat_interval_s = "stop", 2.0
    async with fake.new_executor(callback_log, leave_timeout_s=0.2):
        await asyncio.sleep(begins_at_s)
        fake.is_down = True
        await asyncio.sleep(outage_s)
        fake.is_down = False
        await asyncio.sleep(LEASE_TTL_S)
        assert ("stop" in callback_log.names_for("a")) == is_stopped


async def test_shards_stop_in_an_outage_under_the_stop_policy(fake, callback_log):
    fake.on_lease_loss = "stop"
    async with fake.new_executor(callback_log, leave_timeout_s=0.2) as executor:
        await begin_outage(fake, executor)
        await until(lambda: executor.lease_state is LeaseState.LOST)
        await until(lambda: callback_log.names_for("a") == ["start", "stop"])


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("response", "state"),
    [
        (error_response(503, "no_leader"), LeaseState.CONTINUED),
        (error_response(503, "recovering"), LeaseState.CONTINUED),
        (Response(502, {}, b"<html>"), LeaseState.CONTINUED),  # from a proxy
        (Response(404, {}, b"no backend"), LeaseState.CONTINUED),  # from a proxy
        (error_response(429, "rate_limited"), LeaseState.LOST),
        (error_response(403, "forbidden"), LeaseState.LOST),
    ],
)
@pytest.mark.parametrize(
    "contact",
    [{}, {"x-leader-contact-seconds": "1000"}],
    ids=["no leader contact", "old leader contact"],
)
async def test_shards_continue_unless_the_coordinator_itself_refuses_the_heartbeat(
    fake, response, state, contact
):
    """Polls succeed meanwhile, but only at a node that has no leader.

    A node's response has "x-revision", and in "x-leader-contact-seconds" the time since the node
    last heard from a leader. That header is missing if it never has.
    """
    fake.lease_ttl_s = 2.0
    async with fake.new_executor(leave_timeout_s=0.2) as executor:
        await until(executor.running)
        fake.heartbeat_override = response
        fake.poll_override = Response(304, {"x-revision": "2", **contact})  # no change
        await asyncio.sleep(1.1 * fake.lease_ttl_s)
        assert executor.lease_state is state


async def test_a_poll_that_reports_the_expiry_stops_continued_shards(fake):
    async with fake.new_executor(leave_timeout_s=0.2) as executor:
        await run_outage_until_continued(fake, executor)
        fake.heartbeat_override = Response(502)
        fake.poll_override = error_response(409, "incarnation_closed", cause="expired")
        fake.is_down = False
        await until(lambda: executor.lease_state is LeaseState.LOST)


async def test_shards_stop_if_polls_show_a_quorum(fake):
    """Heartbeats fail but polls succeed, so the coordinator works and may reassign the shards.

    The fake's normal responses count as those of a node that is in contact with a leader.
    """
    async with fake.new_executor(leave_timeout_s=0.2) as executor:
        await until(executor.running)
        request = fake.request

        async def refuse_only_heartbeats(method, url, **options):
            fake.is_down = url.endswith("/heartbeat")
            try:
                return await request(method, url, **options)
            finally:
                fake.is_down = False

        fake.request = refuse_only_heartbeats
        # Use up the lease in steps, with time for polls to succeed in between.
        for _ in range(4):
            fake.clock.skip(0.24 * LEASE_TTL_S)
            await asyncio.sleep(0.3)
        await until(lambda: executor.lease_state is LeaseState.LOST)


async def test_not_found_from_a_new_cluster_does_not_stop_shards(fake):
    async with fake.new_executor(leave_timeout_s=0.2) as executor:
        await run_outage_until_continued(fake, executor)
        fake.clock.skip(LEASE_TTL_S)
        # The fake granted the lease as cluster c1. A 404 from c2 only shows that c2 is new.
        unknown = error_response(404, "namespace_not_found")
        fake.heartbeat_override = Response(404, {"x-cluster-id": "c2"}, unknown.body)
        fake.is_down = False
        await fake.wait_for_heartbeats(4)
        assert executor.lease_state is LeaseState.CONTINUED
        # A 404 from the cluster that granted the lease means the namespace was deleted.
        fake.heartbeat_override = Response(404, {"x-cluster-id": "c1"}, unknown.body)
        await until(lambda: executor.lease_state is LeaseState.LOST)


@pytest.mark.parametrize(
    "response", [error_response(404, "namespace_not_found"), error_response(403, "forbidden")]
)
async def test_a_rejected_heartbeat_stops_continued_shards(fake, callback_log, response):
    async with fake.new_executor(callback_log, leave_timeout_s=0.2) as executor:
        await run_outage_until_continued(fake, executor)
        shard = callback_log.latest_handle("a")
        fake.clock.skip(LEASE_TTL_S)
        fake.heartbeat_override = response
        fake.is_down = False
        await until(lambda: executor.lease_state is LeaseState.LOST)
        assert not shard.may_act()
        await until(lambda: callback_log.names_for("a") == ["start", "stop"])


async def test_a_closed_incarnation_stops_continued_shards(fake, callback_log):
    async with fake.new_executor(callback_log, leave_timeout_s=0.2) as executor:
        await run_outage_until_continued(fake, executor)
        shard, first = callback_log.latest_handle("a"), executor.incarnation
        fake.heartbeat_override = error_response(409, "incarnation_closed", cause="expired")
        fake.is_down = False
        await until(lambda: executor.incarnation != first)
        assert not shard.may_act()
        fake.heartbeat_override = None
        fake.assign(a=to_run(epoch=9))
        await until(lambda: executor.running() == {"a": 9})


async def test_a_superseded_executor_ends(fake, callback_log):
    """An executor is superseded when another process has joined under its name."""

    async def run_executor():
        async with fake.new_executor(callback_log, leave_timeout_s=0.2) as executor:
            await run_outage_until_continued(fake, executor)
            fake.heartbeat_override = error_response(409, "incarnation_closed", cause="superseded")
            fake.is_down = False
            await asyncio.sleep(10)

    with pytest.raises(IncarnationClosed):
        await run_executor()
    assert not callback_log.latest_handle("a").may_act()


async def test_a_stall_past_the_lease_does_not_continue(fake):
    """A process that was paused for the whole lease has seen no evidence of an outage."""
    async with fake.new_executor(leave_timeout_s=0.2) as executor:
        await until(executor.running)
        fake.is_down = True
        fake.clock.skip(2 * LEASE_TTL_S)
        await until(lambda: executor.lease_state is LeaseState.LOST)
