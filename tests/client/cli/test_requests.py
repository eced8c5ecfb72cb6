"""How `shardctl` and the metrics show the requests that executors report."""

import pytest

from tests.api.client import namespace_name, ready_node_and_client
from tests.api.reported_requests import create_namespace_with_requests
from tests.client.cli.running import shardctl_at


@pytest.fixture
async def site():
    async with ready_node_and_client() as (_, api):
        path = await create_namespace_with_requests(api)

        async def run(line):
            result = await shardctl_at(api.base_url, f"-n {namespace_name(path)} {line}")
            assert result.status == 0, result.err
            return result

        yield api, path, run


@pytest.mark.heavy
async def test_the_lists_name_the_slow_tenant_the_failing_tenant_and_the_slow_host(site):
    api, path, run = site
    title, *rows = (await run("executor list")).rows
    assert title[-4:] == ["MEDIAN-SHARD", "SLOWEST", "MOST-FAILING", "STREAMS"]
    assert [row[-4:-1] for row in rows] == [
        ["2ms", "acme:800ms", "bolt:30(50.0%)"],
        ["300ms", "dyna:300ms", "-"],
        ["-", "-", "-"],
    ]
    by_latency = await run("shard list --sort latency")
    assert [row[0] for row in by_latency.rows[1:]] == ["acme", "dyna", "bolt", "core", "idle"]
    assert by_latency.rows[1][3:7] == ["1.00", "0", "800ms", "2ms"]
    assert by_latency.rows[4][3:] == ["-"] * 5
    assert "only while it is among" in by_latency.err
    (_, row) = (await run("shard list --sort errors --limit 1")).lines
    assert row.startswith("bolt")
    assert row.endswith("<b>no table</b>")

    first = (await api.get(f"{path}/shards?sort=latency&limit=2")).body
    later = await api.get(f"{path}/shards?sort=latency&limit=2&page={first['next_page']}")
    assert [shard["key"] for shard in later.body["shards"]] == ["bolt", "core"]

    shown = " ".join((await run("shard show acme")).out.split())
    assert "this shard 1.00/s, 0 failed (0.0%), mean latency 800ms, highest 800ms" in shown
    assert "its executor 10.00/s, 30 failed (5.0%), mean latency 100ms" in shown
    assert "not among its executor's slowest" in (await run("shard show core")).out
    assert "its executor reports none" in (await run("shard show idle")).out


@pytest.mark.heavy
async def test_the_metrics_have_methods_and_no_keys(site):
    api, path, _ = site
    text = (await api.get("/metrics")).raw.decode()
    labels = f'{{executor="e1",method="POST",namespace="{namespace_name(path)}"}}'
    assert f"executor_request_errors_total{labels} 31.0" in text
    assert f"executor_request_seconds_total{labels} 90.0" in text
    assert "acme" not in text
