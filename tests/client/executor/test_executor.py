"""An `Executor` with a real node on virtual time: joining, callbacks, load, leases, leaving.

The lease is 1.5 s. It is SUSPENDED while renewals are late, and LOST when shards must stop.
Balancing is off, and a release times out after 1 s. `cluster.cut` partitions an executor from the
node until `heal`. The *body* is the code inside `async with executor`.

`executor.running()` maps each started shard to its epoch. `callback_log` records the callbacks of
all executors, and the latest `Shard` handle by executor and key. A handle's `may_act()` says
whether its executor may work on the shard now.
"""

import asyncio
import contextlib
import os
import signal
import threading

import pytest

from shard_coordinator import IncarnationClosed, LeaseState, NotFound, TimedOut
from shard_coordinator.executor.shards.local_shard import START_TRIES_MAX
from shard_coordinator.testing import LocalCluster
from tests.client.cluster import SHORT_LEASE_POLICY
from tests.client.transports import url_without_server
from tests.clock import idle_time
from tests.waiting import until

LEASE_S = SHORT_LEASE_POLICY["lease_ttl_s"]


class HangingStop:
    """An `on_stop` callback that does not return until the test sets `may_end`."""

    def __init__(self):
        self.may_end = asyncio.Event()

    async def __call__(self, _shard):
        await self.may_end.wait()


@pytest.fixture
async def cluster():
    async with LocalCluster(namespace="jobs", policy=SHORT_LEASE_POLICY) as local_cluster:
        yield local_cluster


@pytest.fixture
def namespace(cluster):
    return cluster.namespace


@pytest.fixture
def operator(cluster):
    return cluster.operator()


@pytest.fixture
def new_executor(cluster, namespace, callback_log):
    """A function that creates an executor in this test's namespace, with recorded callbacks."""

    def create(name, **options):
        return callback_log.new_executor(cluster.endpoints, namespace, name, **options)

    return create


# Joining and leaving


async def test_an_executor_runs_its_shards_and_deregisters_on_exit(
    new_executor, callback_log, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b/ü"])
    async with new_executor(
        "e1", host="h", address="h:80", zone="z", capacity=2.0, version="1", labels={"k": "v"}
    ) as executor:
        await until(lambda: set(executor.running()) == {"a", "b/ü"})
        view = await operator.executor(namespace, "e1")
        assert (view.host, view.address, view.zone) == ("h", "h:80", "z")
        assert (view.capacity, view.version, view.labels) == (2.0, "1", {"k": "v"})
        assert view.incarnation == executor.incarnation
        assert executor.lease_state is LeaseState.CONNECTED
        assert executor.status == "active"
        assert callback_log.handles["e1", "a"].may_act()
        assert callback_log.handles["e1", "a"].epoch == executor.running()["a"]
    assert sorted(callback_log.calls) == [
        ("e1", "start", "a"),
        ("e1", "start", "b/ü"),
        ("e1", "stop", "a"),
        ("e1", "stop", "b/ü"),
    ]
    assert not callback_log.handles["e1", "a"].may_act()
    with pytest.raises(NotFound):
        await operator.executor(namespace, "e1")


async def test_an_executor_that_leaves_hands_everything_over_first(
    new_executor, callback_log, operator, namespace, cluster
):
    keys = [f"k{number}" for number in range(8)]
    await operator.declare_shards(namespace, keys)
    first = new_executor("e1", leave_timeout_s=10.0)
    await first.__aenter__()
    await until(lambda: len(first.running()) == 8)
    async with new_executor("e2") as second:
        started_at = cluster.now()
        await first.__aexit__(None, None, None)
        assert cluster.now() - started_at < 2.5  # by handoff, not by timeout
        await until(lambda: len(second.running()) == 8)
        for key in keys:
            assert callback_log.calls_for(key) == [("e1", "start"), ("e1", "stop"), ("e2", "start")]


async def test_an_unknown_namespace_raises_immediately(cluster, callback_log):
    with pytest.raises(NotFound) as missing:
        async with callback_log.new_executor(cluster.endpoints, "nowhere", "e1"):
            pytest.fail("entered")
    assert (missing.value.reason, missing.value.status) == ("namespace_not_found", 404)
    assert str(missing.value).endswith("create it with `shardctl namespace create nowhere`")


async def test_joining_times_out_with_a_reason(callback_log):
    dead_endpoints = [url_without_server()]
    with idle_time(), pytest.raises(TimedOut, match=r"127\.0\.0\.1.*the nodes are running"):
        async with callback_log.new_executor(dead_endpoints, "jobs", "e1", join_timeout_s=0.3):
            pytest.fail("entered")


async def test_an_error_in_the_body_is_raised_after_all_shards_stop(
    new_executor, callback_log, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])

    async def body():
        async with new_executor("e1") as executor:
            await until(executor.running)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await body()
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]


async def test_a_signal_ends_the_body(new_executor, caplog):
    """Inside `async with`, the wait for a signal also logs no warning about a missing start."""
    async with new_executor("e1") as executor:
        loop = asyncio.get_running_loop()
        loop.call_later(0.1, os.kill, os.getpid(), signal.SIGTERM)
        async with asyncio.timeout(5):
            assert await executor.run_until_signalled() is signal.SIGTERM
    assert "executor_not_started" not in caplog.text


async def test_waiting_for_a_signal_without_entering_logs_a_warning(new_executor, caplog):
    asyncio.get_running_loop().call_later(0.1, os.kill, os.getpid(), signal.SIGTERM)
    assert await new_executor("e1").run_until_signalled() is signal.SIGTERM
    assert "inside `async with executor:`" in caplog.text


# Callbacks


@pytest.mark.parametrize("callback", ["on_start", "on_stop"])
async def test_a_failed_callback_logs_its_shard(
    new_executor, operator, namespace, caplog, callback
):
    async def fail(shard):
        raise OSError(shard.key)

    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1", **{callback: fail}) as executor:
        if callback == "on_start":
            await until(lambda: "callback_failed" in caplog.text)
        else:
            await until(executor.running)  # the stop then fails when the executor exits
    assert "callback_failed callback=fail namespace=jobs shard=a" in caplog.messages


async def test_plain_callbacks_run_in_threads(new_executor, callback_log, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    plain = {
        "on_start": lambda shard: callback_log.record("e1", "start", shard),
        "on_stop": lambda shard: callback_log.record("e1", "stop", shard),
    }
    async with new_executor("e1", **plain) as executor:
        await until(executor.running)
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
    # The names of the threads in which the callbacks ran.
    assert callback_log.thread_names == {"shard-callback"}


async def test_callbacks_that_hang_never_hold_up_heartbeats(new_executor, operator, namespace):
    await operator.declare_shards(namespace, ["a", "b", "c"])
    callback_may_end = threading.Event()
    states = []

    def hang(_):
        callback_may_end.wait(10)

    async with new_executor(
        "e1", on_start=hang, on_lease=states.append, max_concurrent_callbacks=2
    ):
        # Both callback slots hang for longer than a lease, yet the lease is renewed throughout.
        await asyncio.sleep(1.5 * LEASE_S)
        assert states == [LeaseState.CONNECTED]
        assert (await operator.executor(namespace, "e1")).heartbeat_age_s < 1.0
        callback_may_end.set()


async def test_a_failing_start_is_retried_under_the_same_epoch_and_spares_other_shards(
    new_executor, operator, namespace
):
    await operator.declare_shards(namespace, ["bad", "good"])
    tries = []

    async def fail_bad_shard(shard):
        if shard.key == "bad":
            tries.append(shard.epoch)
            raise OSError("no disk")

    async with new_executor("e1", on_start=fail_bad_shard) as executor:
        await until(lambda: len(tries) >= START_TRIES_MAX)
        await asyncio.sleep(0.1)
        assert tries[:START_TRIES_MAX] == [tries[0]] * START_TRIES_MAX
        assert set(executor.running()) == {"good"}


async def test_max_concurrent_callbacks_limits_starts_and_stops(new_executor, operator, namespace):
    await operator.declare_shards(namespace, [f"k{number}" for number in range(12)])
    under_way, concurrency = set(), []

    async def slow(shard):
        under_way.add(shard.key)
        concurrency.append(len(under_way))
        await asyncio.sleep(0.02)
        under_way.discard(shard.key)

    bounded = {"on_start": slow, "on_stop": slow, "max_concurrent_callbacks": 3}
    async with new_executor("e1", **bounded) as executor:
        await until(lambda: len(executor.running()) == 12)
    assert len(concurrency) == 24  # 12 starts and 12 stops
    assert max(concurrency) == 3


async def test_a_shard_is_prepared_at_its_target_before_it_is_released(
    new_executor, callback_log, operator, namespace
):
    # With `warmup`, the target of a handoff runs `on_prepare` while the owner still serves.
    await operator.change_policy(namespace, {"handoff": {"warmup": True}})
    await operator.declare_shards(namespace, ["a"])

    async def prepare(shard):
        assert not shard.may_act()
        callback_log.record("e2", "prepare", shard)

    async with new_executor("e1") as first:
        await until(first.running)
        async with new_executor("e2", on_prepare=prepare) as second:
            await operator.move_shard(namespace, "a", "e2", reason="test")
            await until(second.running)
            assert callback_log.calls_for("a") == [
                ("e1", "start"),
                ("e2", "prepare"),
                ("e1", "stop"),
                ("e2", "start"),
            ]


# Load


async def wait_for_reported_load(operator, namespace, key, load):
    async def is_reported():
        return (await operator.shard(namespace, key)).load == pytest.approx(load)

    async with asyncio.timeout(5):
        await until(is_reported)


async def test_a_load_that_is_set_on_a_shard_reaches_the_coordinator(
    new_executor, callback_log, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor("e1") as executor:
        await until(executor.running)
        callback_log.handles["e1", "a"].set_load(0.25)

        await wait_for_reported_load(operator, namespace, "a", load=0.25)


async def test_loads_can_come_from_a_single_callback(new_executor, operator, namespace):
    await operator.declare_shards(namespace, ["a"])
    async with new_executor(
        "e1",
        # The entries for shards that do not exist, one with a negative load, must do no harm.
        loads=lambda: {"a": 0.5, "unknown": 1.0, "wrong": -1.0},
    ) as executor:
        await until(executor.running)
        await wait_for_reported_load(operator, namespace, "a", load=0.5)


async def test_a_loads_callback_that_hangs_and_then_raises_does_not_affect_the_lease(
    new_executor, caplog
):
    callback_may_end = threading.Event()

    def loads():
        callback_may_end.wait(10)
        raise OSError("no figures")

    async with new_executor("e1", loads=loads) as executor:
        await asyncio.sleep(1.2 * LEASE_S)
        assert executor.lease_state is LeaseState.CONNECTED

        callback_may_end.set()
        await until(lambda: "loads_failed" in caplog.text)
        assert executor.lease_state is LeaseState.CONNECTED


# Leases


async def test_a_cut_off_executor_has_stopped_before_another_one_starts(
    new_executor, callback_log, operator, namespace, cluster
):
    await operator.declare_shards(namespace, ["a"])
    states = []
    async with new_executor("e1", on_lease=states.append) as first:
        await until(first.running)
        shard, incarnation = callback_log.handles["e1", "a"], first.incarnation
        async with new_executor("e2") as second:
            cluster.cut("e1")
            cut_at = cluster.now()
            await until(lambda: not shard.may_act())
            assert cluster.now() - cut_at < LEASE_S
            await until(second.running)
            assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop"), ("e2", "start")]
            assert first.lease_state is LeaseState.LOST
            assert not first.running()
            cluster.heal("e1")
            await until(lambda: first.lease_state is LeaseState.CONNECTED)
            assert first.incarnation != incarnation
            assert states == [
                LeaseState.CONNECTED,
                LeaseState.SUSPENDED,
                LeaseState.LOST,
                LeaseState.CONNECTED,
            ]
            assert (await operator.executor(namespace, "e1")).incarnation == first.incarnation


async def test_may_act_turns_false_when_the_lease_ends_even_if_on_stop_hangs(
    new_executor, callback_log, operator, namespace, cluster
):
    await operator.declare_shards(namespace, ["a"])
    hanging_stop = HangingStop()
    async with new_executor("e1", on_stop=hanging_stop) as first:
        await until(first.running)
        shard = callback_log.handles["e1", "a"]
        async with new_executor("e2") as second:
            cluster.cut("e1")
            await until(second.running)
            assert not shard.may_act()
            assert shard.lease_left_s == 0.0
            cluster.heal("e1")
            await until(lambda: first.lease_state is LeaseState.CONNECTED)
            # e1 has rejoined as a new incarnation, which does not count the old one's hung shard.
            assert first.running() == {}
        hanging_stop.may_end.set()


async def test_a_short_partition_stops_nothing(
    new_executor, callback_log, operator, namespace, cluster
):
    await operator.declare_shards(namespace, ["a"])
    states = []
    async with new_executor("e1", on_lease=states.append) as executor:
        await until(executor.running)
        cluster.cut("e1")
        await until(lambda: executor.lease_state is LeaseState.SUSPENDED)
        assert callback_log.handles["e1", "a"].may_act()
        cluster.heal("e1")
        await until(lambda: executor.lease_state is LeaseState.CONNECTED)
        assert callback_log.calls_for("a") == [("e1", "start")]


async def test_a_hung_stop_in_a_handoff_costs_only_that_shard_its_lease(
    new_executor, callback_log, operator, namespace
):
    await operator.declare_shards(namespace, ["a", "b"])
    hanging_stop = HangingStop()
    async with new_executor("e1", on_stop=hanging_stop) as first:
        await until(lambda: len(first.running()) == 2)
        async with new_executor("e2") as second:
            await operator.move_shard(namespace, "a", "e2", reason="test")
            await until(second.running)
            assert not callback_log.handles["e1", "a"].may_act()
            assert callback_log.handles["e1", "b"].may_act()
            assert first.lease_state is LeaseState.CONNECTED
            hanging_stop.may_end.set()


async def test_a_shard_whose_stop_hangs_moves_away_even_if_its_executor_regains_the_lease(
    new_executor, callback_log, operator, namespace, cluster
):
    await operator.change_policy(namespace, {"lease_ttl_s": 10.0, "heartbeat_interval_s": 1.0})
    await operator.declare_shards(namespace, ["a"])
    states = []
    hanging_stop = HangingStop()
    async with new_executor("e1", on_stop=hanging_stop, on_lease=states.append) as first:
        await until(first.running)
        shard, incarnation = callback_log.handles["e1", "a"], first.incarnation
        await cluster.advance(15.0)  # heartbeats have renewed the lease under the new policy
        cluster.cut("e1")
        # The executor gives up its lease and begins the stop a little before the real expiry.
        await cluster.until(lambda: first.lease_state is LeaseState.LOST)
        cluster.heal("e1")  # before the coordinator expires the lease, so the incarnation survives
        lease_ends_at = cluster.now() + shard.lease_left_s
        await cluster.until(lambda: first.lease_state is LeaseState.CONNECTED)
        assert first.incarnation == incarnation
        async with new_executor("e2") as second:
            # e1 cannot restart the shard during its stop. After another lease it reports the start
            # as failed, so the coordinator assigns the shard to e2.
            await cluster.until(second.running)
            # The lease under which the stop began has expired by then.
            assert cluster.now() > lease_ends_at
            assert shard.lease_left_s == 0.0
            assert first.incarnation == incarnation
            assert first.lease_state is LeaseState.CONNECTED
            hanging_stop.may_end.set()
            await cluster.settle()
        assert states.count(LeaseState.LOST) == 1


# Closed incarnations


async def test_a_newer_process_with_the_same_name_makes_the_older_one_raise(
    new_executor, callback_log, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])

    async def run_older():
        async with new_executor("e1"):
            await asyncio.sleep(30)

    older = asyncio.create_task(run_older())
    await until(lambda: callback_log.calls)
    async with new_executor("e1") as newer:
        with pytest.raises(IncarnationClosed) as closed:
            await older
        await until(newer.running)
    assert closed.value.cause == "superseded"
    assert callback_log.names_for("a") == ["start", "stop", "start", "stop"]


async def test_an_evicted_executor_stops_its_shards_and_raises(
    new_executor, callback_log, operator, namespace
):
    await operator.declare_shards(namespace, ["a"])

    async def body():
        async with new_executor("e1") as executor:
            await until(executor.running)
            await operator.evict_executor(namespace, "e1", reason="test")
            await asyncio.sleep(30)

    with pytest.raises(IncarnationClosed) as closed:
        await body()
    assert closed.value.cause == "evicted"
    assert callback_log.calls_for("a") == [("e1", "start"), ("e1", "stop")]
    # The executor cancelled the body to end it, and has withdrawn that cancellation.
    assert asyncio.current_task().cancelling() == 0


async def test_status_follows_the_coordinator(new_executor, operator, namespace):
    async with new_executor("e1") as executor:
        await operator.cordon_executor(namespace, "e1", reason="test")
        await until(lambda: executor.status == "cordoned")
        await operator.uncordon_executor(namespace, "e1")
        await until(lambda: executor.status == "active")


async def test_restart_under_a_drained_name_logs_the_remedy_once(
    new_executor, operator, namespace, caplog
):
    async with new_executor("e2"):
        async with new_executor("e1") as executor:
            await operator.drain_executor(namespace, "e1", reason="test")
            await until(lambda: executor.status == "drained")
        caplog.clear()
        async with new_executor("e1"):
            await asyncio.sleep(LEASE_S)  # several heartbeats, each of which could warn
    (warning,) = [line for line in caplog.messages if "executor_takes_no_shards" in line]
    assert "executor=e1 status=drained" in warning
    assert f"`shardctl executor undrain e1 -n {namespace}`" in warning
    assert warning.endswith("if its host is drained, replace the name with `--host host-e1`")


async def test_an_exit_drains_the_executor_without_the_warning_that_it_takes_no_shards(
    new_executor, operator, namespace, caplog
):
    await operator.declare_shards(namespace, ["a", "b"])
    # e2 is entered on the outer stack, so it is still there to take the shards when e1 exits.
    async with contextlib.AsyncExitStack() as staying, new_executor("e1") as executor:
        await until(executor.running)
        await staying.enter_async_context(new_executor("e2"))
    assert "executor_takes_no_shards" not in caplog.text
