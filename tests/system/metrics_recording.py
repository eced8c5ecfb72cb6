"""Records a coordinator's metrics on virtual time and evaluates the alert rules on them.

Tests use this to check which Prometheus alerts fire for the metrics of a real node.
`LocalCluster` runs that node in this process, and promtool is Prometheus's tool for testing rules.
"""

import re
from collections.abc import Container
from pathlib import Path

from coordinator.api.app import APP_CONTEXT
from coordinator.metrics.definitions import PREFIX
from shard_coordinator.testing import LocalCluster
from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE
from tests.metrics.promtool import assert_rule_tests_pass

MISSING_SAMPLE = "stale"  # in promtool's notation
_QUERIED = set(re.findall(rf"{PREFIX}\w+", ALERTS_FILE.read_text()))


class MetricsRecording:
    """The series that Prometheus would collect."""

    def __init__(self, cluster: LocalCluster, folder: Path, interval_s: int = 60) -> None:
        """`folder` receives promtool's input file."""
        self.instance = "n1"
        self._cluster = cluster
        self._folder = folder
        self._interval_s = interval_s
        self._scrapes: list[dict[str, str]] = []

    async def scrape_for(self, minutes: int) -> None:
        """Advance virtual time, and scrape after each interval."""
        for _ in range(minutes * 60 // self._interval_s):
            await self._cluster.advance(self._interval_s)
            self._scrapes.append(await self._read_metrics())

    async def _read_metrics(self) -> dict[str, str]:
        """Return the value of each series that a rule reads, by name with labels."""
        node = self._cluster._node
        assert node is not None
        body, _ = await node._runner.app[APP_CONTEXT].metrics.render(accept="")
        values = {}
        for line in body.decode().splitlines():
            series, _, value = line.rpartition(" ")
            name, _, labels = series.removesuffix("}").partition("{")
            if name in _QUERIED:
                values[f'{name}{{instance="{self.instance}",{labels}}}'] = value
        return values

    def assert_firing_alerts(self, alerts: list[str]) -> None:
        """Have promtool check that exactly these alerts fire at the last scrape.

        Alerts are named without their common prefix.
        """
        last_s = (len(self._scrapes) - 1) * self._interval_s
        self.assert_alerts([('ALERTS{alertstate="firing"}', last_s, alerts)])

    def assert_alerts(self, checks: list[tuple], missed: Container[int] = ()) -> None:
        """Check queries, each given with its time in seconds and the alerts that it must return.

        `missed` has the indexes of the scrapes that fail.
        """
        expectations = [
            {
                "expr": f"group by (alertname) ({query})",
                "eval_time": f"{at_s}s",
                "exp_samples": [
                    {"labels": f'{{alertname="{ALERT_PREFIX}{alert}"}}', "value": 1}
                    for alert in sorted(alerts)
                ],
            }
            for query, at_s, alerts in checks
        ]
        scrapes = [{} if index in missed else one for index, one in enumerate(self._scrapes)]
        series = [
            {"series": name, "values": " ".join(one.get(name, MISSING_SAMPLE) for one in scrapes)}
            for name in sorted(set().union(*scrapes))
        ]
        interval = f"{self._interval_s}s"
        test = {"interval": interval, "input_series": series, "promql_expr_test": expectations}
        suite = {"rule_files": [str(ALERTS_FILE)], "evaluation_interval": interval, "tests": [test]}
        assert_rule_tests_pass(self._folder, suite)
