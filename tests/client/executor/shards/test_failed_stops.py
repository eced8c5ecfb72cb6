"""An executor reports a stop that fails, and the coordinator records a `stop_failed` event.

The event's cause is `error` (the stop raised), `crashed` (the generator failed while running),
`late` (the lease ended first) or `unfinished` (the time to exit ran out).

The executors use a generator: the code before its `yield` starts a shard, and the code after it
stops the shard. `LocalCluster` is a real node on virtual time, with the namespace "test".
`drain_shard` parks a shard, and `shard.finish()` retires it.
"""

import asyncio

import pytest

from shard_coordinator import Executor
from shard_coordinator.testing import LocalCluster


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
    caplog.set_level(
        "CRITICAL", "shard_coordinator"
    )  # pytest-xdist cannot transmit the invalid Unicode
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
    caplog.set_level("INFO", "shard_coordinator")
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
async def test_a_failed_stop_that_cannot_be_stored_yet_is_logged_and_counted(caplog):
    async def run(_shard):
        yield
        raise OSError("disk full")

    async with LocalCluster(shard_count=2) as cluster, generator_executor(cluster, run) as a:
        cluster._node.consensus.format_for_all = 2
        await cluster.until(a.running)
        await cluster.operator().drain_shard("test", "0", reason="test")
        await cluster.advance(20)
        assert cluster._node.state.format < 3
        assert "stop_failed namespace=test executor=a shard=0 cause=error error=OS" in caplog.text
        # The metric has counted each failure once.
        response = await cluster.transport().request(
            "GET", f"{cluster.url}/metrics", headers={}, body=None, timeout_s=5
        )
        for cause, count in {"error": 1, "late": 0, "unfinished": 0}.items():
            line = f'stops_failed_total{{namespace="test",reason="{cause}"}} {count}'
            assert line in response.body.decode()
