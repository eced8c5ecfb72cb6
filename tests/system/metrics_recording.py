"""Records a coordinator's metrics on virtual time and evaluates the alert rules on them.

`test_alerts.py` uses this to check which Prometheus alerts fire for the metrics of a real node.
`LocalCluster` runs that node in this process, and promtool is Prometheus's tool for testing rules.
"""

from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families as parse_metrics

from coordinator.api.app import APP_CONTEXT
from coordinator.metrics.definitions import PREFIX
from shard_coordinator.testing import LocalCluster
from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE
from tests.metrics.promtool import assert_rule_tests_pass

MISSING_SAMPLE = "_"  # in promtool's notation


class MetricsRecording:
    """The series that Prometheus would collect by scraping once a minute."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        """`folder` receives promtool's input file."""
        self._cluster = cluster
        self._folder = folder
        self._series: dict[str, list[str]] = {}
        """Each series' value at every scrape."""
        self._scrapes = 0

    async def scrape_for(self, minutes: int) -> None:
        """Advance virtual time, and scrape after each minute."""
        for _ in range(minutes):
            await self._cluster.advance(60.0)
            current = await self._read_metrics()
            for name in current.keys() - self._series.keys():
                self._series[name] = [MISSING_SAMPLE] * self._scrapes
            for name, values in self._series.items():
                values.append(current.get(name, MISSING_SAMPLE))
            self._scrapes += 1

    async def _read_metrics(self) -> dict[str, str]:
        """Return the value of each of the coordinator's own series, by name with labels."""
        node = self._cluster._node
        assert node is not None
        body, _ = await node._runner.app[APP_CONTEXT].metrics.render(accept="")
        values = {}
        for family in parse_metrics(body.decode()):
            if family.name.startswith(PREFIX):
                for sample in family.samples:
                    labels = ",".join(f'{key}="{value}"' for key, value in sample.labels.items())
                    values[f"{sample.name}{{{labels}}}"] = repr(sample.value)
        return values

    def assert_firing_alerts(self, alerts: list[str]) -> None:
        """Have promtool check that exactly these alerts fire at the last scrape.

        Alerts are named without their common prefix.
        """
        expectation = {
            "expr": 'group by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{self._scrapes - 1}m",
            "exp_samples": [
                {"labels": f'{{alertname="{ALERT_PREFIX}{alert}"}}', "value": 1}
                for alert in sorted(alerts)
            ],
        }
        series = [
            {"series": name, "values": " ".join(values)} for name, values in self._series.items()
        ]
        test = {"interval": "1m", "input_series": series, "promql_expr_test": [expectation]}
        suite = {"rule_files": [str(ALERTS_FILE)], "evaluation_interval": "1m", "tests": [test]}
        assert_rule_tests_pass(self._folder, suite)
