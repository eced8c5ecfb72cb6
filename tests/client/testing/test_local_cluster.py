"""`LocalCluster`, the in-process coordinator that the kit offers for users' tests.

It runs the real leader and API without Raft or sockets, and switches the event loop to virtual
time. `wire` is its simulated network, its default namespace is "test", and leases last 10 s.
`declare` creates shards, `place({key: executor})` also moves them there, and `settle` runs all work
that needs no timer.

The faults: `cut` and `drop_heartbeats` drop an executor's requests until `heal`, and `expire` drops
its heartbeats until its lease has ended. `down` and `up` stop and resume the coordinator, `elect`
replaces the leader, and `forget` loses all its data.

`callback_log` records the callbacks of all executors, and the latest `Shard` handle by executor and
key. A lease is CONNECTED, then SUSPENDED once a renewal is late, then LOST.
"""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections import Counter

import pytest

from shard_coordinator import IncarnationClosed, LeaseState, NoLeader, Operator, Router
from shard_coordinator._support import database_time
from shard_coordinator.errors import Invalid, Unreachable
from shard_coordinator.executor import executor as executor_module
from shard_coordinator.executor.shards.local_shard import START_RETRY_S
from shard_coordinator.testing import LocalCluster, TimeLimitReached
from shard_coordinator.testing.cluster import SETTLE_S
from tests.client.callback_log import CallbackLog


def new_executor(cluster, callback_log, name, **options):
    return callback_log.new_executor(cluster.endpoints, cluster.namespace, name, **options)


async def test_clients_connect_by_endpoints_without_a_socket(callback_log):
    async with (
        LocalCluster(namespace="jobs") as cluster,
        Router(cluster.endpoints, namespace="jobs") as router,
        Operator(cluster.endpoints) as operator,
        new_executor(cluster, callback_log, "e1"),
    ):
        await cluster.declare("orders")
        assert callback_log.calls_for("orders") == [("e1", "start")]
        assert cluster.owners() == {"orders": "e1"}
        owner = router.owner("orders")
        assert owner is not None
        assert (owner.executor, owner.address) == ("e1", "e1:80")
        view = await operator.shard("jobs", "orders")
        assert view.executor == "e1"
        assert (await router.lookup("new")).executor == "e1"


async def test_a_fixed_namespace_has_its_shards_from_the_start(callback_log):
    async with (
        LocalCluster(shard_count=4) as cluster,
        new_executor(cluster, callback_log, "e1") as executor,
    ):
        await cluster.settle()
        assert sorted(executor.running()) == ["0", "1", "2", "3"]


async def test_a_virtual_minute_sends_heartbeats_without_real_delay():
    async with LocalCluster() as cluster, new_executor(cluster, CallbackLog(), "e1") as executor:
        real_began_at, began_at = time.monotonic(), cluster.now()
        requests_before = cluster.wire.requests_total
        await asyncio.sleep(60)
        assert cluster.now() - began_at == pytest.approx(60)
        # There was a heartbeat every 2 s, and there were polls.
        assert cluster.wire.requests_total - requests_before > 30
        assert executor.lease_state is LeaseState.CONNECTED
        assert time.monotonic() - real_began_at < 30


async def test_a_shard_moves_by_handoff_and_never_overlaps(callback_log):
    async with (
        LocalCluster() as cluster,
        new_executor(cluster, callback_log, "e1"),
        new_executor(cluster, callback_log, "e2"),
    ):
        await cluster.place({"orders": "e1", "mail": "e2"})
        assert cluster.owners() == {"orders": "e1", "mail": "e2"}
        callback_log.calls.clear()
        before = callback_log.handles["e1", "orders"].epoch
        await cluster.move("orders", "e2")
        assert callback_log.calls_for("orders") == [("e1", "stop"), ("e2", "start")]
        assert callback_log.handles["e2", "orders"].epoch > before
        assert callback_log.handles["e2", "orders"].may_act()
        assert not callback_log.handles["e1", "orders"].may_act()


async def test_a_pinned_shard_returns_to_its_executor(callback_log):
    async with (
        LocalCluster() as cluster,
        new_executor(cluster, callback_log, "e1"),
        new_executor(cluster, callback_log, "e2"),
    ):
        await cluster.place({"orders": "e1"}, is_pinned=True)
        await cluster.expire("e1")
        # e1 joins again after its expiry. Without the pin, the shard would stay on e2.
        await cluster.until(lambda: cluster.owners() == {"orders": "e1"})


async def test_a_lease_that_expires_is_lost_before_its_shards_are_given_away(callback_log):
    states: list[LeaseState] = []
    async with (
        LocalCluster() as cluster,
        new_executor(cluster, callback_log, "e1", on_lease=states.append) as executor,
        new_executor(cluster, callback_log, "e2"),
    ):
        await cluster.place({"orders": "e1"})
        before = executor.incarnation
        callback_log.calls.clear()
        states.clear()
        await cluster.expire("e1")
        assert states[:2] == [LeaseState.SUSPENDED, LeaseState.LOST]
        assert callback_log.calls_for("orders") == [("e1", "stop"), ("e2", "start")]
        assert cluster.owners() == {"orders": "e2"}
        # The expired executor joins again as a new incarnation.
        await cluster.advance(10)
        assert executor.lease_state is LeaseState.CONNECTED
        assert executor.incarnation != before


async def test_dropped_heartbeats_suspend_the_lease_until_the_executor_is_healed():
    async with LocalCluster() as cluster, new_executor(cluster, CallbackLog(), "e1") as executor:
        cluster.drop_heartbeats("e1")
        # Several heartbeats are missed, but the 10 s lease has not ended.
        await cluster.advance(6)
        assert executor.lease_state is LeaseState.SUSPENDED
        cluster.heal("e1")
        await cluster.until(lambda: executor.lease_state is LeaseState.CONNECTED, within_s=5)


async def test_a_partitioned_executor_receives_no_updates(callback_log):
    async with (
        LocalCluster() as cluster,
        new_executor(cluster, callback_log, "e1"),
        new_executor(cluster, callback_log, "e2"),
    ):
        await cluster.place({"orders": "e2"})
        callback_log.calls.clear()
        cluster.cut("e1")
        await cluster.operator().pin_shard("test", "orders", "e1", reason="test")
        await cluster.advance(5)
        # The old owner has released the shard, but e1 has not heard that it should start it.
        assert callback_log.calls_for("orders") == [("e2", "stop")]
        cluster.heal("e1")
        await cluster.until(lambda: ("e1", "start") in callback_log.calls_for("orders"))


async def test_during_an_outage_routers_keep_their_table_and_executors_lose_their_leases(
    callback_log,
):
    async with (
        LocalCluster() as cluster,
        cluster.router() as router,
        new_executor(cluster, callback_log, "e1") as executor,
    ):
        await cluster.declare("orders")
        cluster.down()
        with pytest.raises(Unreachable):
            await cluster.operator().shard("test", "orders")
        await cluster.advance(30)
        assert router.owner("orders") is not None
        assert router.is_stale
        assert executor.lease_state is LeaseState.LOST
        assert not callback_log.handles["e1", "orders"].may_act()
        cluster.up()
        await cluster.until(executor.running)
        await cluster.until(lambda: not router.is_stale)


async def test_an_election_moves_nothing_and_ends_no_lease(callback_log):
    async with LocalCluster() as cluster, new_executor(cluster, callback_log, "e1") as executor:
        await cluster.declare("orders")
        election = asyncio.create_task(cluster.elect(seconds=1.5))
        await cluster.advance(0.5)
        with pytest.raises(NoLeader):
            await cluster.operator(timeout_s=0.5).drain_executor("test", "e1", reason="x")
        await election
        await cluster.advance(30)
        assert executor.lease_state is LeaseState.CONNECTED
        assert callback_log.calls_for("orders") == [("e1", "start")]


async def test_after_a_total_loss_shards_stay_where_they_are_under_higher_epochs(callback_log):
    async with LocalCluster() as cluster, new_executor(cluster, callback_log, "e1") as executor:
        await cluster.declare("orders")
        before = executor.running()["orders"]
        await cluster.forget()  # all nodes lose their data
        await cluster.advance(20)
        assert cluster.owners() == {"orders": "e1"}
        assert executor.running()["orders"] > before
        assert callback_log.calls_for("orders") == [("e1", "start")]


async def test_several_namespaces_share_a_cluster(callback_log):
    async with LocalCluster(namespace="jobs") as cluster:
        await cluster.create_namespace("mail", shard_count=2)
        async with (
            callback_log.new_executor(cluster.endpoints, "jobs", "a"),
            callback_log.new_executor(cluster.endpoints, "mail", "b"),
        ):
            await cluster.declare("orders")
            assert cluster.owners() == {"orders": "a"}
            assert cluster.owners("mail") == {"0": "b", "1": "b"}


async def test_the_balancer_works_when_it_is_switched_on():
    # Remove the delays and budgets that would slow the moves down.
    quick = {"mode": "on", "interval_s": 1, "cooldown_s": 0, "move_budget_ratio": 1}
    policy = {"initial_hold_s": 0, "join_ramp_ratio": 1, "balancer": quick}
    loads, callback_log = dict.fromkeys("01234567", 0.1), CallbackLog()
    async with (
        LocalCluster(shard_count=8, policy=policy) as cluster,
        new_executor(cluster, callback_log, "e1", loads=lambda: loads),
    ):
        await cluster.settle()
        async with new_executor(cluster, callback_log, "e2", loads=lambda: loads):
            # e1 began with all eight equal shards, so the balancer gives e2 half of them.
            await cluster.until(lambda: list(cluster.owners().values()).count("e2") == 4)


async def test_the_same_seed_gives_the_same_run():
    async def run_scenario():
        calls = []

        async def record(shard):
            calls.append((shard.key, shard.epoch))

        async with (
            LocalCluster(shard_count=6, seed=7) as cluster,
            cluster.executor("e1", on_start=record, on_stop=record),
            cluster.executor("e2", on_start=record, on_stop=record),
        ):
            began_at = cluster.now()
            await cluster.expire("e1")
            await cluster.elect()
            took_s = round(cluster.now() - began_at, 3)
            return list(calls), took_s, cluster.owners()

    assert await run_scenario() == await run_scenario()


async def test_an_invalid_policy_raises_and_restores_real_time():
    with pytest.raises(Invalid):
        async with LocalCluster(policy={"lease_ttl_s": -1}):
            pass
    real_began_at = time.monotonic()
    await asyncio.sleep(0.02)
    assert time.monotonic() - real_began_at >= 0.015


async def test_exit_disconnects_clients_and_restores_the_lease_clock():
    real_time_s = executor_module.lease_now_s()
    async with LocalCluster() as cluster:
        endpoints = cluster.endpoints
        assert executor_module.lease_now_s() == cluster.now()
    assert abs(executor_module.lease_now_s() - real_time_s) < 5
    with pytest.raises(Unreachable):
        # The endpoints of an exited cluster no longer lead anywhere.
        async with Operator(endpoints, timeout_s=0.5) as operator:
            await operator.namespaces()


async def test_an_executor_that_is_superseded_ends_as_in_production(callback_log):
    async with LocalCluster() as cluster:
        with pytest.raises(IncarnationClosed):
            # The second executor with the same name supersedes the first.
            async with (
                new_executor(cluster, callback_log, "e1"),
                new_executor(cluster, callback_log, "e1"),
            ):
                await cluster.advance(30)


async def test_after_a_stall_past_the_lease_the_loss_is_reported_before_anything_acts():
    lease_states, callback_log = [], CallbackLog()
    async with (
        LocalCluster() as cluster,
        new_executor(cluster, callback_log, "e1", on_lease=lease_states.append) as executor,
    ):
        await cluster.declare("orders")
        shard = callback_log.handles["e1", "orders"]
        lease_states.clear()
        callback_log.calls.clear()
        cluster.block(30)  # time passes while nothing runs
        assert not shard.may_act()
        assert executor.owned("orders") is None
        await cluster.settle()
        assert lease_states[0] is LeaseState.LOST
        assert callback_log.calls_for("orders")[0] == ("e1", "stop")
        # The executor then recovers, and runs the shard again.
        await cluster.until(lambda: executor.owned("orders"))


async def test_two_clusters_share_the_time_of_a_loop():
    async with LocalCluster() as local_cluster:
        async with (
            LocalCluster() as other,
            new_executor(other, CallbackLog(), "e1") as other_executor,
        ):
            await local_cluster.advance(60)
            assert local_cluster.now() == other.now()
            assert other_executor.lease_state is LeaseState.CONNECTED
        assert await asyncio.to_thread(database_time.simulated_unix_ms) == round(
            other.time() * 1000
        )
        async with new_executor(local_cluster, CallbackLog(), "e2") as own_executor:
            await local_cluster.advance(60)
            assert own_executor.lease_state is LeaseState.CONNECTED


async def test_faults_before_the_start_raise():
    cluster = LocalCluster()
    with pytest.raises(RuntimeError, match="not started"):
        cluster.down()
    with pytest.raises(RuntimeError, match="not started"):
        cluster.block(1)
    # Clean up, as leaving `async with` would.
    cluster.abandon()


async def test_expiring_an_unknown_executor_raises():
    async with LocalCluster() as cluster:
        with pytest.raises(LookupError, match="no executor 'e9'"):
            await cluster.expire("e9")


async def test_until_fails_at_its_deadline():
    async with LocalCluster() as cluster:
        with pytest.raises(AssertionError, match="not met within 5 s"):
            await cluster.until(lambda: False, within_s=5)


def test_a_test_that_waits_forever_fails_at_the_time_limit():
    async def main():
        async with (
            LocalCluster(time_limit_s=60) as cluster,
            new_executor(cluster, CallbackLog(), "e1"),
        ):
            await asyncio.Event().wait()

    with pytest.raises(TimeLimitReached):
        asyncio.run(main())


async def test_latency_passes_in_virtual_time():
    async with LocalCluster() as cluster:
        cluster.wire.latency_s = 0.2
        began_at = cluster.now()
        await cluster.operator().namespaces()
        assert cluster.now() - began_at == pytest.approx(0.2)


def test_a_start_retry_due_within_a_rounding_error_runs_on_a_busy_loop():
    """A timer that is due in 1e-12 s must fire although the loop is never idle.

    The executor retries a failed start after `START_RETRY_S`. Virtual time jumps only on an idle
    loop, so a remainder that small could otherwise stay forever.
    """

    async def main():
        # A small clock value, at which a float can still represent a difference of 1e-12 s.
        asyncio.get_running_loop().time = lambda: 100.0
        keys = [f"k{number}" for number in range(12)]
        attempts = Counter()

        async def fail(shard):
            attempts[shard.key] += 1
            raise ConnectionError("the database is down")

        async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
            for number in range(6):
                executor = cluster.executor(f"e{number}", on_start=fail, on_stop=fail)
                await stack.enter_async_context(executor)
            await cluster.declare(*keys)
            # Stop 1e-12 s before the first retries are due. `declare` has already used `SETTLE_S`.
            await cluster.advance(START_RETRY_S - SETTLE_S - 1e-12)
            for _ in range(100):  # other tasks keep the loop busy
                await asyncio.sleep(0)
            # Every shard has had its first attempt and one retry.
            assert min(attempts[key] for key in keys) == 2
            await cluster.advance(2)
            assert min(attempts[key] for key in keys) >= 3

    asyncio.run(main())


async def test_a_request_can_be_cancelled_just_as_the_cluster_goes_down():
    async with LocalCluster() as cluster:
        cluster.wire.latency_s = 1.0
        request = asyncio.create_task(cluster.operator().cluster())
        await cluster.settle()
        cluster.down()
        request.cancel()
        await asyncio.wait([request])
        assert request.cancelled()


@pytest.mark.heavy
@pytest.mark.parametrize("module", ["coordinator.py", "coordinator/__init__.py"])
def test_the_error_names_a_users_module_that_hides_the_server(tmp_path, module):
    (tmp_path / module).parent.mkdir(exist_ok=True)
    (tmp_path / module).write_text("JOBS = []\n")
    program = "import asyncio, shard_coordinator.testing as t\n"
    program += "asyncio.run(t.LocalCluster().begin())"
    result = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert f"which {tmp_path / module} hides. Rename that module." in result.stderr
