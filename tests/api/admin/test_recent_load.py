"""The recent load is shown beside the mean, and a drain warns if that load would not fit.

Three executors with a capacity of 2 run four shards each, in virtual time.
"""

import asyncio
import contextlib
import json
import re
from functools import partial

import pytest

from shard_coordinator.cli import output
from shard_coordinator.testing import LocalCluster

NS = "/v1/namespaces/test"
POLICY = {"heartbeat_interval_s": 10, "lease_ttl_s": 50}
WARNING = "at the recent loads, the drain brings the 2 remaining executors to 13[1-3]% of their"


async def do_nothing(_shard):
    pass


@contextlib.asynccontextmanager
async def fleet(*, before, now, capacity=2.0):
    """Run at one utilisation for five minutes, and then at another for 70 s."""
    executors, used = {}, before

    def loads(name):
        return dict.fromkeys(executors[name].running(), used / 2)

    async with LocalCluster(policy=POLICY) as cluster, contextlib.AsyncExitStack() as stack:
        options = {"on_start": do_nothing, "on_stop": do_nothing}
        options |= {"capacity": capacity} if capacity else {}
        for name in ("e1", "e2", "e3"):
            executors[name] = cluster.executor(name, loads=partial(loads, name), **options)
            await stack.enter_async_context(executors[name])
        await cluster.declare(*map(str, range(12)))
        await asyncio.sleep(300)
        used = now
        await asyncio.sleep(70)
        yield cluster


async def send(cluster, method, path):
    response = await cluster.wire.request(method, cluster.url + path, {}, None)
    assert response.status in (200, 202), response.body
    return response


@pytest.mark.heavy
async def test_every_view_has_the_recent_load_beside_the_mean():
    async with fleet(before=0.3, now=0.88) as cluster:
        view = await cluster.operator().executor("test", "e1")
        listed = (await send(cluster, "GET", f"{NS}/executors")).body
        placement = json.loads((await send(cluster, "GET", f"{NS}/balance/placement")).body)
        metrics = (await send(cluster, "GET", "/metrics")).body.decode()
    assert view.utilisation < 0.45
    assert (view.recent_utilisation, view.recent_load) == pytest.approx((0.88, 1.76), abs=0.01)
    assert placement["executors"][0]["recent_utilisation"] == view.recent_utilisation
    assert f'recent_load{{executor="e1",namespace="test"}} {view.recent_utilisation}' in metrics
    assert 'moves_total{namespace="test",reason="drain"} 0.0' in metrics
    lines = output.format_list(listed, output.EXECUTORS, "table", has_header=True).splitlines()
    assert lines[0].split()[5:] == ["LOAD", "USED", "HEARTBEAT", "RECENT"]
    assert lines[1].endswith(" 88%")


@pytest.mark.heavy
async def test_an_emptied_or_silent_executor_does_not_show_its_last_load():
    async with fleet(before=0.3, now=0.3) as cluster:
        operator = cluster.operator()
        await operator.drain_executor("test", "e1", reason="test")
        await asyncio.sleep(30)
        cluster.drop_heartbeats("e2")
        await asyncio.sleep(30)
        assert (await operator.executor("test", "e1")).recent_load == 0
        assert (await operator.executor("test", "e2")).recent_load is None
        cluster.heal("e2")


@pytest.mark.heavy
@pytest.mark.parametrize(
    "path",
    [f"{NS}/executors/e1/drain?", "/v1/hosts/host-e1/drain?", "/v1/hosts/host-e1/drain?wait=60s&"],
)
async def test_a_drain_warns_of_the_recent_load_and_succeeds(path):
    async with fleet(before=0.3, now=0.88) as cluster:
        preview = await send(cluster, "POST", f"{path}dry_run=true")
        response = await send(cluster, "POST", path[:-1])
        assert re.search(WARNING, preview.warnings[0])
        assert json.loads(response.body)["warnings"] == response.warnings == preview.warnings
        await asyncio.sleep(90)
        (drain,) = json.loads((await send(cluster, "GET", f"{NS}/drains")).body)["drains"]
        assert drain["result"] == "ok"


@pytest.mark.heavy
async def test_a_drain_of_a_fleet_above_its_capacity_warns_and_is_not_refused():
    async with fleet(before=1.2, now=1.2) as cluster:
        (warning,) = (await cluster.operator().drain_executor("test", "e1", reason="test")).warnings
    assert "to 180% of their capacity" in warning


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("before", "now", "capacity"),
    [(0.3, 0.65, 2.0), (0.65, 0.3, 2.0), (0.1, 0.44, None)],
    ids=["a rise that fits", "a fall", "no capacity"],
)
async def test_a_drain_that_is_not_known_to_overload_has_no_warning(before, now, capacity):
    async with fleet(before=before, now=now, capacity=capacity) as cluster:
        assert (await cluster.operator().drain_executor("test", "e1", reason="test")).warnings == []
