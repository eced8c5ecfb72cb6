"""An executor reports a stop that fails, and the coordinator records a `stop_failed` event.

The event's cause is `error` (the stop raised), `crashed` (the generator failed while running),
`late` (the lease ended first) or `unfinished` (the time to exit ran out).

The executors use a generator: the code before its `yield` starts a shard, and the code after it
stops the shard. `LocalCluster` is a real node on virtual time, with the namespace "test".
`drain_shard` parks a shard, and `shard.finish()` retires it.
"""

import asyncio
import json

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster
from tests.client.assignments import to_release, to_run
from tests.client.fake_coordinator import FakeCoordinator, error_response
from tests.waiting import until


def generator_executor(cluster, run, **options):
    executor = Executor(cluster.endpoints, namespace="test", name="a", **options)
    executor.shard(run)
    return executor


async def failed_stop_events(cluster):
    return (await cluster.operator().events("test", kinds=["stop_failed"])).events


async def failing_save(_shard):
    """Raise an error whose text is invalid Unicode and too long for an event."""
    yield
    raise OSError("disk full \udcff" + "!" * 2000)


@pytest.mark.parametrize("action", ["park", "finish", "exit"])
async def test_a_save_that_raises_is_an_event(action, caplog):
    caplog.set_level("CRITICAL", "client")  # pytest-xdist cannot transmit the invalid Unicode
    async with LocalCluster() as cluster, generator_executor(cluster, failing_save) as a:
        await cluster.declare("k")
        await cluster.until(a.running)
        epoch = a.running()["k"]
        if action == "park":
            await cluster.operator().drain_shard("test", "k", reason="test")
        elif action == "finish":
            a.owned("k").finish()
        else:
            await a.leave()
        await cluster.until(lambda: not cluster.owners())
        (event,) = await failed_stop_events(cluster)
        assert (event.shard, event.epoch, event.executor, event.cause) == ("k", epoch, "a", "error")
        assert event.detail == "OSError: disk full ?".ljust(256, "!")  # sanitized and truncated


async def clean_save(_shard):
    yield


async def failing_close(_shard):
    yield
    raise OSError("disk full")


@pytest.mark.parametrize("run", [clean_save, failing_close])
async def test_only_a_stop_that_fails_is_logged_as_a_failure(run, caplog):
    caplog.set_level("INFO", "client")
    async with LocalCluster(shard_count=1) as cluster, generator_executor(cluster, run) as a:
        await cluster.until(a.running)
    assert ("run_failed_during_stop" in caplog.text) == (run is failing_close)


async def test_a_generator_that_fails_while_running_is_an_event():
    async def fail():
        await asyncio.sleep(1)
        raise OSError("connection lost")

    async def run(_shard):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail())
            yield

    async with LocalCluster(shard_count=1) as cluster, generator_executor(cluster, run):
        await cluster.advance(5)
        (event,) = await failed_stop_events(cluster)
        assert (event.cause, event.detail) == ("crashed", "OSError: connection lost")


@pytest.mark.usefixtures("_oldest_format")
async def test_before_format_3_failed_stops_are_counted_once_and_errors_become_events_later(caplog):
    """The event needs log format 3, which the cluster uses only once every node supports it.

    The stop of shard "0" raises at once, and that of shard "1" outlasts its lease.
    """

    async def run(shard):
        yield
        await asyncio.sleep({"0": 0, "1": 1000}[shard.key])
        raise OSError("disk full")

    async with LocalCluster(shard_count=2) as cluster, generator_executor(cluster, run) as a:
        # Both stops fail while some node supports only format 2.
        cluster._node.consensus.format_for_all = 2
        await cluster.until(a.running)
        for key in "01":
            await cluster.operator().drain_shard("test", key, reason="test")
        await cluster.until(lambda: not cluster.owners())
        await cluster.advance(20)
        assert cluster._node.state.format < 3
        cluster._node.consensus.format_for_all = 3  # the last node is back, or upgraded
        await cluster.advance(20)
        events = await failed_stop_events(cluster)
        # The executor repeats its report of "0". The leader itself found "1" to be late, and only
        # logs that.
        assert [(event.shard, event.cause) for event in events] == [("0", "error")]
        assert "stop_failed namespace=test executor=a shard=0 cause=error error=OS" in caplog.text
        assert "stop_failed namespace=test shard=1 cause=late" in caplog.text
        # The metric has counted each failure once.
        response = await cluster.transport().request(
            "GET", f"{cluster.url}/metrics", headers={}, body=None, timeout_s=5
        )
        for cause, count in {"error": 1, "late": 1, "unfinished": 0}.items():
            line = f'stops_failed_total{{namespace="test",reason="{cause}"}} {count}'
            assert line in response.body.decode()


class OlderNode(FakeCoordinator):
    """A scripted coordinator that rejects the newer fields "stopping" and "failed_stops".

    An executor takes `release_timeout_s` in a response as the sign that the leader knows those
    fields. With `seems_newer`, responses carry that sign anyway. This imitates the moment at which
    an older node has just replaced a newer leader.
    """

    def __init__(self, virtual_time, *, seems_newer):
        super().__init__(virtual_time)
        self.seems_newer = seems_newer

    async def request(self, method, url, *, body, **options):
        if {"stopping", "failed_stops"} & json.loads(body or b"{}").keys():
            assert self.seems_newer, "sent a newer field without the sign"
            return error_response(422, "invalid")
        return await super().request(method, url, body=body, **options)

    def _ok(self, body):
        """Build each successful response."""
        if self.seems_newer:
            body = body | {"release_timeout_s": 30}
        return super()._ok(body)


@pytest.mark.parametrize("seems_newer", [False, True])
async def test_failed_stops_are_acknowledged_as_releases_to_a_node_that_rejects_the_newer_fields(
    virtual_time, seems_newer
):
    async def stop(_shard):
        await asyncio.sleep(1.5)
        raise OSError("disk full")

    fake = OlderNode(virtual_time, seems_newer=seems_newer)
    fake.assign(a=to_run(epoch=5), b=to_run(epoch=6))
    async with fake.new_executor(on_stop=stop, max_concurrent_callbacks=1) as executor:
        await until(executor.running)
        fake.assign(a=to_release(epoch=5), b=to_release(epoch=6))
        await asyncio.sleep(0.1)
        # The stop of one shard is running, and that of the other is queued. An older node does not
        # know about the queue, so it times out both releases and stops renewing both shards. The
        # executor must then begin the queued stop, despite its limit of one callback.
        fake.not_renewed = ["a", "b"]
        await asyncio.sleep(1.6)  # time for one stop of 1.5 s, but not for two in turn
        assert {shard["key"] for ack in fake.acks for shard in ack["released"]} == {"a", "b"}
        # Heartbeats continue.
        await fake.wait_for_heartbeats(1)
