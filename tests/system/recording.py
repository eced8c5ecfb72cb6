"""Records a coordinator's metrics on virtual time and evaluates the alert rules on them."""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families as parse_metrics

from coordinator.api.app import APP_CONTEXT
from coordinator.metrics.definitions import PREFIX
from shard_coordinator.testing import LocalCluster
from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE
from tests.metrics.promtool import PROMTOOL


class Recording:
    """The series that Prometheus would collect by scraping every `step` minutes."""

    def __init__(self, cluster: LocalCluster, step: int = 1) -> None:
        self._cluster = cluster
        self._step = step
        self._series: dict[str, list[str]] = {}
        """Each series' value at every scrape, in promtool's notation: `_` is a missing sample."""
        self._scrapes = 0

    async def advance(self, minutes: int) -> None:
        """Advance virtual time, scraping at each step."""
        for _ in range(minutes // self._step):
            await self._cluster.advance(60.0 * self._step)
            await self._scrape()

    async def _scrape(self) -> None:
        node = self._cluster._node
        assert node is not None
        body, _ = await node._runner.app[APP_CONTEXT].metrics.render("")
        for family in parse_metrics(body.decode()):
            for sample in family.samples if family.name.startswith(PREFIX) else ():
                labels = ",".join(f'{key}="{value}"' for key, value in sample.labels.items())
                name = f"{sample.name}{{{labels}}}"
                values = self._series.setdefault(name, ["_"] * self._scrapes)
                values.append(repr(sample.value))
        self._scrapes += 1
        for values in self._series.values():
            values.extend(["_"] * (self._scrapes - len(values)))

    def assert_firing(self, folder: Path, *alerts: str) -> None:
        """Have promtool check that exactly these alerts fire at the last scrape.

        Alerts are named without their common prefix. `folder` receives promtool's input file.
        """
        minutes = (self._scrapes - 1) * self._step
        expected = [
            {"labels": f'{{alertname="{ALERT_PREFIX}{alert}"}}', "value": 1}
            for alert in sorted(alerts)
        ]
        query = 'group by (alertname) (ALERTS{alertstate="firing"})'
        test = {
            "interval": f"{self._step}m",
            "input_series": [
                {"series": name, "values": " ".join(values)}
                for name, values in self._series.items()
            ],
            "promql_expr_test": [
                {"expr": query, "eval_time": f"{minutes}m", "exp_samples": expected},
            ],
        }
        path = folder / "recorded.yml"
        path.write_text(
            json.dumps(
                {
                    "rule_files": [str(ALERTS_FILE)],
                    "evaluation_interval": f"{self._step}m",
                    "tests": [test],
                }
            )
        )
        result = _promtool(["test", "rules", str(path)])
        assert result.returncode == 0, result.stdout + result.stderr


def _promtool(arguments: Sequence[str]) -> "subprocess.CompletedProcess[str]":
    return subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, check=False)
