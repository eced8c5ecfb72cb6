"""`shardctl watch` prints events as they happen, and `--watch` redraws a view after each event.

`with_watch(draw)` is the loop behind `--watch`. `shardctl` runs a command line against a real node,
in the test's own `namespace`, and returns its exit `status`, stdout (`out`, `lines`, `rows` of
words, `json`) and stderr (`err`). `scripted_server` stands in for a node. It returns the given
responses in order, and repeats the last.
"""

import asyncio
import json
import signal

import pytest

from shard_coordinator import Operator
from shard_coordinator.cli import errors as cli_errors
from shard_coordinator.cli.invocation import Settings
from shard_coordinator.cli.session import Session, with_watch
from tests.client.cli.running import shardctl_process
from tests.client.scripted import ok, problem, scripted_server

pytestmark = pytest.mark.asyncio(loop_scope="session")


class StopWatchingError(Exception):
    """Raised by a test's `draw` function to end the otherwise endless watch."""


async def test_watch_refreshes_on_events(cluster, operator, namespace, monkeypatch):
    # Without an event, the next redraw would come too late for the timeout below.
    monkeypatch.setattr("shard_coordinator.cli.session.WATCH_WAIT_S", 50.0)
    await operator.declare_shards(namespace, ["a"])
    states = []

    async def draw(session):
        states.append((await session.operator.shard(namespace, "a")).state)
        if states[-1] == "parked":
            raise StopWatchingError
        await operator.drain_shard(namespace, "a", reason="poison")  # parks it, which is an event

    cli_session = Session(Settings(tuple(cluster.endpoints), namespace), operator)
    with pytest.raises(StopWatchingError):
        await asyncio.wait_for(with_watch(draw)(cli_session), timeout=20)
    assert states == ["vacant", "parked"]


async def test_a_watch_retries_after_a_503_and_then_draws():
    responses = (problem(503, "no_leader"), ok({"events": [], "cursor": "c:1"}))
    async with scripted_server(*responses) as node, Operator([node.url], timeout_s=0.1) as operator:

        async def draw(_):
            raise StopWatchingError

        with pytest.raises(StopWatchingError):
            await with_watch(draw)(Session(Settings((node.url,), "jobs"), operator))
    assert len(node.requests) >= 2  # it retried after the 503


@pytest.mark.parametrize("command", ["shard list", "events list"])
async def test_a_watch_cannot_be_printed_as_one_json_document(shardctl, command):
    assert (await shardctl(f"{command} --watch -o json")).status == cli_errors.USAGE


async def test_events_are_watched_until_interrupted(cluster, operator, namespace):
    await operator.declare_shards(namespace, ["a", "b"])
    await operator.drain_shard(namespace, "a", reason="first")
    line = f"-n {namespace} -o jsonl watch --orders"  # only operator actions
    async with shardctl_process(cluster.endpoints[0], line) as process:
        assert json.loads(await process.stdout.readline())["reason"] == "first"
        await operator.drain_shard(namespace, "b", reason="second")
        assert json.loads(await process.stdout.readline())["reason"] == "second"
        process.send_signal(signal.SIGINT)
        _, stderr = await process.communicate()
    assert process.returncode == cli_errors.INTERRUPTED
    assert b"Traceback" not in stderr
