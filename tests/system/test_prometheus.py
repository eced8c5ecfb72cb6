"""A real Prometheus scrapes three real nodes and fires alerts on their failures.

It runs the files in configs/prometheus, with a scrape every second and no `for` delays. Alerts are
named here without their prefix `ShardCoordinator`.
"""

import asyncio
import json
import re
import shutil
from pathlib import Path

import aiohttp
import msgspec
import pytest
import yaml

from tests.ports import free_ports
from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(
        shutil.which("prometheus") is None, reason="prometheus is not installed (Debian has it)"
    ),
]
CONFIGS = Path(__file__).parents[2] / "configs" / "prometheus"
PREFIX = "shard_coordinator_"
WITHIN_S = 120.0
"""Unassigned shards are a fault only after a minute, and the machine may be busy."""


class Prometheus:
    """A Prometheus server with the shipped alert rules, which fire and end without delay."""

    def __init__(self, folder: Path, targets: list[str]) -> None:
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        rules = yaml.safe_load((CONFIGS / "alerts.yml").read_text())
        for group in rules["groups"]:
            for rule in group["rules"]:
                rule["for"] = "0s"
                expr = re.sub(r"\[\w+:\w+\]", "[2s:1s]", rule["expr"])
                rule["expr"] = expr.replace("]) > 60", "]) > 0")
        (folder / "alerts.yml").write_text(yaml.safe_dump(rules))
        settings = yaml.safe_load((CONFIGS / "prometheus.yml").read_text())
        settings["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        (job,) = settings["scrape_configs"]
        job["static_configs"] = [{"targets": targets}]
        path = folder / "prometheus.yml"
        path.write_text(yaml.safe_dump(settings))
        self.argv = [
            shutil.which("prometheus") or "",
            f"--config.file={path}",
            f"--storage.tsdb.path={folder / 'tsdb'}",
            f"--web.listen-address=127.0.0.1:{port}",
            "--log.level=error",
        ]

    async def _get(self, path: str) -> object:
        async with aiohttp.ClientSession() as session, session.get(self.url + path) as response:
            response.raise_for_status()
            return msgspec.json.decode(await response.read())["data"]

    async def query_value(self, query: str) -> float | None:
        """The one value of a query, if there is one."""
        try:
            result = await self._get(f"/api/v1/query?query={query}")
        except aiohttp.ClientError:
            return None  # it is starting
        assert isinstance(result, dict)
        if not result["result"]:
            return None
        _timestamp, value = result["result"][0]["value"]
        return float(value)

    async def firing_alerts(self) -> set[str]:
        result = await self._get("/api/v1/alerts")
        assert isinstance(result, dict)
        return {
            alert["labels"]["alertname"].removeprefix("ShardCoordinator")
            for alert in result["alerts"]
            if alert["state"] == "firing"
        }

    async def wait_for_alerts(self, *alerts: str) -> set[str]:
        """Wait until these alerts fire, then return all firing alerts."""

        async def firing_if_all_present() -> set[str]:
            now = await self.firing_alerts()
            return now if now >= set(alerts) else set()

        return await until(firing_if_all_present, WITHIN_S)


async def test_prometheus_scrapes_the_cluster_and_fires_the_expected_alerts(
    tmp_path: Path, processes: Processes
) -> None:
    async with NodeProcesses(tmp_path, processes) as nodes:
        targets = [url.removeprefix("http://") for url in nodes.urls]
        prometheus = Prometheus(tmp_path, targets)
        await processes.start("prometheus", prometheus.argv)
        await _check_all_nodes_are_scraped(prometheus)
        assert await prometheus.firing_alerts() == set()
        await _check_unassigned_alert(nodes, prometheus)
        await _check_node_loss_alerts(nodes, prometheus)


async def _check_all_nodes_are_scraped(prometheus: Prometheus) -> None:
    async def has_one_leader() -> bool:
        return await prometheus.query_value(f"sum({PREFIX}raft_is_leader)") == 1

    await until(has_one_leader, WITHIN_S)

    async def are_all_up() -> bool:
        return await prometheus.query_value("sum(up)") == 3

    await until(are_all_up, WITHIN_S)
    assert await prometheus.query_value(f"max({PREFIX}raft_members)") == 3
    assert await prometheus.query_value(f"min({PREFIX}raft_peers_connected)") == 2
    await asyncio.sleep(3.0)  # three evaluations, to give a false alert time to fire


async def _check_unassigned_alert(nodes: NodeProcesses, prometheus: Prometheus) -> None:
    """Check that unassigned shards fire an alert, which clears when they are deleted."""
    url = f"{nodes.urls[0]}/v1/namespaces/no-executors"
    body = {"kind": "fixed", "shard_count": 7}
    status, _ = await nodes.request("PUT", url, body=body, timeout_s=10)
    assert status == 201
    assert await prometheus.wait_for_alerts("Unassigned") == {"Unassigned"}
    assert (
        await prometheus.query_value(f'max({PREFIX}shards_unassigned{{namespace="no-executors"}})')
        == 7
    )
    status, response = await nodes.request("DELETE", f"{url}?confirm=no-executors", timeout_s=10)
    assert status in {200, 204}, json.loads(response)

    async def has_no_alerts() -> bool:
        return await prometheus.firing_alerts() == set()

    await until(has_no_alerts, WITHIN_S)


async def _check_node_loss_alerts(nodes: NodeProcesses, prometheus: Prometheus) -> None:
    """Kill one follower, which leaves a quorum, and then the other, which does not."""
    _, followers = await nodes.leader_and_followers()
    await nodes.kill(followers[0])
    one_lost = await prometheus.wait_for_alerts("NodeDown", "PeerUnlinked", "QuorumAtRisk")
    assert "NoLeader" not in one_lost
    await nodes.kill(followers[1])
    await prometheus.wait_for_alerts("NoLeader", "NodeDown")
