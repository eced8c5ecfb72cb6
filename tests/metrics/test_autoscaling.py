"""The KEDA autoscaling example never reads missing data as zero, nor counts two leaders twice.

configs/kubernetes/scaled-object.yaml scales executors by a Prometheus query of `executors_needed`,
which only the leader exports. The query takes the maximum over all nodes and the last two minutes.
docs/placement.md shows it, and a variant for one pool.
"""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.metrics.configs import CONFIGS, served_names
from tests.metrics.promtool import PROMTOOL, needs_promtool

SPEC = yaml.safe_load((CONFIGS / "kubernetes" / "scaled-object.yaml").read_text())["spec"]
(TRIGGER,) = SPEC["triggers"]
MANUAL = (CONFIGS.parent / "docs" / "placement.md").read_text()
QUERY, POOL_QUERY = re.findall(r"^max\(.*", MANUAL, re.MULTILINE)
HPA_TOLERANCE = 0.1
"""Kubernetes does not scale while the metric is within this fraction of its target."""

# By case: the samples of node 1 and node 2, 15 s apart, and the query's results at minutes 1 to 4,
# where None is an empty result. In promtool's notation, "7x3" is a 7 and three more, "_x3" is three
# missing samples, and "stale" ends a series.
CASES: dict[str, tuple[str, str, list[int | None]]] = {
    "one leader": ("7x20", "_x20", [7, 7, 7, 7]),
    "two leaders at once": ("7x20", "_x3 7x16", [7, 7, 7, 7]),
    "election": ("7x3 stale", "_x10 7x10", [7, 7, 7, 7]),
    "new leader without loads": ("7x3 stale", "_x6 1x2 7x11", [7, 7, 7, 7]),
    "growth": ("7x6 9x13", "_x20", [7, 9, 9, 9]),
    "decline": ("7x5 4x14", "_x20", [7, 7, 7, 4]),
    "no leader for minutes": ("7x3 stale", "_x20", [7, 7, None, None]),
    "never exported": ("_x20", "_x20", [None, None, None, None]),
}


def test_an_empty_result_is_an_error_that_keeps_the_replicas() -> None:
    assert TRIGGER["metadata"]["ignoreNullValues"] == "false"
    assert "fallback" not in SPEC
    assert SPEC["minReplicaCount"] > 0


def test_the_autoscaler_tolerates_no_shortfall() -> None:
    assert TRIGGER["metricType"] == "AverageValue"
    # Replicas = value / threshold, so the threshold must add at least the tolerance as spare.
    assert float(TRIGGER["metadata"]["threshold"]) * (1 + HPA_TOLERANCE) <= 1


def test_the_manual_shows_the_query_of_the_example() -> None:
    assert TRIGGER["metadata"]["query"] == QUERY


@needs_promtool
@pytest.mark.parametrize(
    ("query", "metric", "labels", "others"),
    [
        (QUERY, "executors_needed", 'namespace="orders"', 'namespace="other"'),
        (
            POOL_QUERY,
            "pool_executors_needed",
            'namespace="orders",pool="eu"',
            'namespace="orders",pool="default"',
        ),
    ],
    ids=["namespace", "pool"],
)
def test_the_query_gives_the_expected_result_in_every_case(
    tmp_path: Path, query: str, metric: str, labels: str, others: str
) -> None:
    name = f"shard_coordinator_{metric}"
    assert name in served_names()
    tests = [
        {
            "name": case,
            "interval": "15s",
            "input_series": [
                {"series": f'{name}{{instance="n1",{labels}}}', "values": first},
                {"series": f'{name}{{instance="n2",{labels}}}', "values": second},
                # A series of another namespace or pool, which the query must ignore.
                {"series": f'{name}{{instance="n1",{others}}}', "values": "99x20"},
            ],
            "promql_expr_test": [
                {
                    "expr": query,
                    "eval_time": f"{minute}m",
                    "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
                }
                for minute, value in enumerate(results, 1)
            ],
        }
        for case, (first, second, results) in CASES.items()
    ]
    path = tmp_path / "tests.yml"
    path.write_text(json.dumps({"tests": tests}))
    result = subprocess.run(
        [PROMTOOL, "test", "rules", path], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
