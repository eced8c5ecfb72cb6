"""Loads the Prometheus alerts that ship in configs/, and lists the series that a node serves.

Tests use these to check that the shipped alerts and dashboards query only series that exist.
"""

from pathlib import Path
from typing import Any

import yaml

from coordinator.metrics.definitions import COUNTERS, HISTOGRAMS, METRICS, PREFIX

CONFIGS = Path(__file__).parents[2] / "configs"
ALERTS_FILE = CONFIGS / "prometheus" / "alerts.yml"
RUNBOOK = (CONFIGS.parent / "docs" / "runbook.md").read_text()
"""The page that tells operators what to do about each alert."""
ALERT_PREFIX = "ShardCoordinator"
RULES: dict[str, dict[str, Any]] = {
    rule["alert"].removeprefix(ALERT_PREFIX): rule
    for group in yaml.safe_load(ALERTS_FILE.read_text())["groups"]
    for rule in group["rules"]
}
"""Each alert's rule, by its name without `ALERT_PREFIX`."""


def served_names() -> set[str]:
    """Return the names of all series that a node serves."""
    names = set()
    for metric in METRICS:
        if metric in COUNTERS:
            suffixes = ["_total"]
        elif metric in HISTOGRAMS:
            suffixes = ["_bucket", "_sum", "_count"]
        else:
            suffixes = [""]
        names.update(PREFIX + metric + suffix for suffix in suffixes)
    return names
