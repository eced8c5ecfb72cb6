"""The readiness rule, and the health port. tests/fleet/test_rollout.py has whole rollouts."""

import asyncio
import contextlib
import shutil
import socket
import subprocess
import threading

import pytest

from shard_coordinator import Executor
from shard_coordinator.executor.health import monitor
from shard_coordinator.executor.health.readiness import Facts, Readiness
from shard_coordinator.executor.health.report import format_metrics
from shard_coordinator.executor.health.server import CONNECTIONS_MAX, parse_address
from shard_coordinator.executor.jobs.metrics import RunCounts
from shard_coordinator.testing import LocalCluster
from tests.client.health_port import get
from tests.ports import free_port

WORKING = {"assigned": 4, "started": 4}
FAILING = {**WORKING, "failing": 4, "regressions": 4}
SYNC = frozenset({"sync"})
DUE = {**WORKING, "next_runs_s": (("sync", 200),)}
CRASHED = {"follows_crash": True}
PROVEN = [WORKING] * 3
# The facts of checks that are five minutes apart, and a word of the last reason.
HISTORIES = {
    "standby": ([{}], ""),
    "failing": ([FAILING], "failed"),
    "half fail": ([{**WORKING, "failing": 2, "regressions": 2}], ""),
    "broken before": ([{**WORKING, "failing": 4}], ""),
    "emptied": ([{"regressions": 2}] * 4, "failed"),
    "election": ([{"regressions": 2}, {"term": 1}, {"term": 2}], "failed"),
    "election in an outage": ([{"regressions": 1, "is_outage": True}, {"term": 1}], ""),
    "repaired": ([FAILING, {**WORKING, "term": 1}, {"term": 1}], ""),
    "job never works": ([{**WORKING, "regressions": 1, "failed_jobs": SYNC}], "failed"),
    "job is due": ([DUE], "first run of job sync"),
    "job has run": ([{**DUE, "succeeded_jobs": SYNC}], ""),
    "long first run": ([DUE, DUE], ""),
    "daily job": ([{**WORKING, "next_runs_s": (("sync", 4000),)}], ""),
    "starting": ([{"assigned": 1}], "to start"),
    "crashing": ([{"backoff": "crashes"}], "crashed"),
    "empty after a crash": ([CRASHED], "previous process crashed"),
    "probed after a crash": ([{**CRASHED, **WORKING}], ""),
    "probe taken away": ([{**CRASHED, **WORKING}, CRASHED], "previous process crashed"),
    "probe passed": ([{**CRASHED, **WORKING}] * 2 + [CRASHED], ""),
    "no shard to probe with": ([CRASHED] * 2, ""),
    "backoff ended": ([{**CRASHED, "backoff": "crashes"}, CRASHED], "previous process crashed"),
    "no list": ([{**WORKING, "list_problem": "no keys"}] * 4, "no keys"),
    "outage": ([*PROVEN, FAILING], ""),
    "broken host": ([*PROVEN, {**FAILING, "backoff": "failed_starts"}], "failed"),
}


@pytest.mark.parametrize(("history", "expected"), HISTORIES.values(), ids=HISTORIES)
def test_readiness(history, expected):
    readiness = Readiness()
    reasons = [readiness.check(Facts(**facts), 300 * n) for n, facts in enumerate(history)]
    assert expected in reasons[-1]
    assert bool(reasons[-1]) == bool(expected)


def test_an_executor_asks_for_a_probe_until_a_shard_has_worked():
    readiness, asks = Readiness(), []
    for minute, facts in enumerate([{}, WORKING, WORKING]):
        readiness.check(Facts(**CRASHED, **facts), 60 * minute)
        asks.append(readiness.wants_probe)
    assert asks == [True, True, False]


def new_executor(cluster, port):
    async def nothing(_shard):
        pass

    return cluster.executor(
        "e1", on_start=nothing, on_stop=nothing, health_address=f"127.0.0.1:{port}"
    )


@pytest.fixture
def port(monkeypatch):
    """The tests' requests block the event loop, so a check need not wait for it."""
    monkeypatch.setattr(monitor, "_RESPONSE_S", 0.001)
    return free_port()


async def test_a_worker_waits_for_the_nodes_and_stays_live_without_them(port):
    async with LocalCluster(shard_count=2) as cluster, contextlib.AsyncExitStack() as stack:
        cluster.down()
        executor = new_executor(cluster, port)
        entering = asyncio.create_task(stack.enter_async_context(executor))
        await cluster.advance(100)
        assert get(port, "/livez") == (200, "ok\n")
        assert get(port, "/readyz") == (503, "the executor has not joined; see its log\n")
        cluster.up()
        await entering
        await cluster.until(lambda: len(executor.running()) == 2 and executor.health().is_ready)
        assert get(port, "/readyz?verbose") == (200, "ok\n")
        assert '_shards{namespace="test",executor="e1"} 2\n' in get(port, "/metrics")[1]
        assert get(port, "/")[0] == 404
        cluster.down()
        await cluster.advance(400)
        assert get(port, "/livez")[0] == 200
        assert get(port, "/readyz") == (503, "the lease has expired\n")
        cluster.up()
        await cluster.until(lambda: executor.health().is_ready)
    assert not executor.health().is_ready


async def test_a_blocked_loop_is_live_until_it_counts_as_stuck(port):
    async with LocalCluster() as cluster, new_executor(cluster, port):
        for blocked_s, status in [(0, 200), (monitor.STUCK_S - 1, 200), (2, 503)]:
            cluster.block(blocked_s)
            assert get(port, "/livez")[0] == status
        await cluster.advance(5)
        assert get(port, "/livez")[0] == 200


async def test_idle_connections_neither_fail_a_probe_nor_pile_up(port):
    async with LocalCluster() as cluster, new_executor(cluster, port):
        with contextlib.ExitStack() as stack:
            before = threading.active_count()
            for _ in range(4 * CONNECTIONS_MAX):
                stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            assert get(port, "/livez")[0] == 200
            assert threading.active_count() < before + 2 * CONNECTIONS_MAX


async def test_a_port_in_use_is_a_clear_error_and_is_free_after_the_exit(port):
    async with LocalCluster() as cluster:
        second = new_executor(cluster, port)
        async with new_executor(cluster, port):
            assert get(port, "/livez")[0] == 200
            with pytest.raises(OSError, match=f"readiness on 127.0.0.1:{port}: .* its own port"):
                await second.__aenter__()
        async with second:
            assert get(port, "/livez")[0] == 200


@pytest.mark.parametrize("address", [8080, "8081", "", ":0", ":65536", "http://a:1", "::1:80"])
def test_an_invalid_address_is_refused_with_examples(address):
    with pytest.raises(ValueError, match="':8080' for all interfaces"):
        Executor("127.0.0.1:1", namespace="a", health_address=address)


def test_the_forms_of_an_address():
    assert [*map(parse_address, [":1", "[::1]:2", "a.b:3"])] == [("", 1), ("::1", 2), ("a.b", 3)]


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_prometheus_accepts_the_metrics():
    jobs = {"sync": RunCounts().with_run().with_duration(2), '"\\': RunCounts()}
    text = format_metrics("a", 'b"\\\n', {"ready": True, "job_late_seconds": 0.25}, jobs)
    command = [shutil.which("promtool"), "check", "metrics"]
    result = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
