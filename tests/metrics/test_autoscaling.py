"""The KEDA autoscaling example never reads missing data as zero, nor counts two leaders twice.

configs/kubernetes/scaled-object.yaml scales executors by a Prometheus query of `executors_needed`,
which only the leader exports. The query takes the maximum over all nodes and the last two minutes.
docs/placement.md shows it, and a variant for one pool.
"""

import math
import re
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from tests.metrics.configs import CONFIGS, served_names
from tests.metrics.promtool import assert_rule_tests_pass, needs_promtool

SPEC = yaml.safe_load((CONFIGS / "kubernetes" / "scaled-object.yaml").read_text())["spec"]
(TRIGGER,) = SPEC["triggers"]
MANUAL = (CONFIGS.parent / "docs" / "placement.md").read_text()
QUERY, POOL_QUERY = re.findall(r"^max\(.*", MANUAL, re.MULTILINE)
HPA_TOLERANCE = 0.1
"""Kubernetes does not scale while the metric is within this fraction of its target."""


class Case(NamedTuple):
    """Two nodes' samples, 15 s apart, and the query's results at minutes 1 to 4.

    In promtool's notation, "7x3" is a 7 and three more, "_x3" is three missing samples, and "stale"
    ends a series. A result of None is an empty one.
    """

    n1: str
    n2: str
    results: list[int | None]


CASES = {
    "one leader": Case(n1="7x20", n2="_x20", results=[7, 7, 7, 7]),
    "two leaders at once": Case(n1="7x20", n2="_x3 7x16", results=[7, 7, 7, 7]),
    "election": Case(n1="7x3 stale", n2="_x10 7x10", results=[7, 7, 7, 7]),
    "new leader without loads": Case(n1="7x3 stale", n2="_x6 1x2 7x11", results=[7, 7, 7, 7]),
    "growth": Case(n1="7x6 9x13", n2="_x20", results=[7, 9, 9, 9]),
    "decline": Case(n1="7x5 4x14", n2="_x20", results=[7, 7, 7, 4]),
    "no leader for minutes": Case(n1="7x3 stale", n2="_x20", results=[7, 7, None, None]),
    "never exported": Case(n1="_x20", n2="_x20", results=[None, None, None, None]),
}


def test_an_empty_result_is_an_error_that_keeps_the_replicas() -> None:
    assert TRIGGER["metadata"]["ignoreNullValues"] == "false"
    assert "fallback" not in SPEC
    assert SPEC["minReplicaCount"] > 0


def test_enough_replicas_run_even_at_the_edge_of_the_autoscalers_tolerance() -> None:
    assert TRIGGER["metricType"] == "AverageValue"
    # With this type, the metric is the executors needed per replica, and `threshold` is its target.
    target = float(TRIGGER["metadata"]["threshold"])
    most_needed_per_replica = target * (1 + HPA_TOLERANCE)
    assert most_needed_per_replica <= 1


def test_a_fleet_of_four_that_stays_full_at_most_triples_in_five_minutes() -> None:
    behavior = SPEC["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
    (policy,) = behavior["scaleUp"]["policies"]
    assert policy["type"] == "Percent"
    replicas = 4
    for _ in range(300 // policy["periodSeconds"]):
        replicas = math.ceil(replicas * (1 + policy["value"] / 100))
    assert 8 <= replicas <= 12


def test_the_manual_shows_the_query_of_the_example() -> None:
    assert TRIGGER["metadata"]["query"] == QUERY


@needs_promtool
@pytest.mark.parametrize(
    ("query", "metric", "labels", "other_labels"),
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
    tmp_path: Path, query: str, metric: str, labels: str, other_labels: str
) -> None:
    name = f"shard_coordinator_{metric}"
    assert name in served_names()  # nodes really export this metric
    tests = [
        {
            "name": title,
            "interval": "15s",
            "input_series": [
                {"series": f'{name}{{instance="n1",{labels}}}', "values": case.n1},
                {"series": f'{name}{{instance="n2",{labels}}}', "values": case.n2},
                # A series of another namespace or pool, which the query must ignore.
                {"series": f'{name}{{instance="n1",{other_labels}}}', "values": "99x20"},
            ],
            "promql_expr_test": [
                {
                    "expr": query,
                    "eval_time": f"{minute}m",
                    "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
                }
                for minute, value in enumerate(case.results, start=1)
            ],
        }
        for title, case in CASES.items()
    ]
    assert_rule_tests_pass(tmp_path, {"tests": tests})
