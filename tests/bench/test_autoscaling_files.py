"""The KEDA examples never read missing data as zero, nor count two leaders twice.

Their queries use metrics that only the leader exports. promtool runs them as shipped, and with the
selectors that docs/placement.md gives for a pool. The benchmark's model must agree with it.
"""

import re
from random import Random
from typing import NamedTuple

import pytest
import yaml

from bench.day import autoscaler
from tests.metrics.configs import CONFIGS, served_names
from tests.metrics.promtool import assert_rule_tests_pass, needs_promtool

SPEC, PEAK_SPEC = (
    yaml.safe_load((CONFIGS / "kubernetes" / name).read_text())["spec"]
    for name in ("scaled-object.yaml", "scaled-object-peak.yaml")
)
TRIGGERS = [*SPEC["triggers"], *PEAK_SPEC["triggers"]]
MODELS = [*autoscaler.BY_MEAN, *autoscaler.BY_PEAK]
MEAN, LOAD, PEAK = QUERIES = [trigger["metadata"]["query"] for trigger in TRIGGERS]
MANUAL = (CONFIGS.parent / "docs" / "placement.md").read_text()
POOL_NEEDED, POOL_LOAD = re.findall(r"^shard_coordinator_.*", MANUAL, re.MULTILINE)
SELECTOR = re.compile(r"(shard_coordinator_\w+)\{.*?\}")


class Case(NamedTuple):
    """Two nodes' samples, 15 s apart, and each query's results at minutes 1 to 4.

    In promtool's notation, "7x3" is a 7 and three more, "_x3" is three missing samples, and "stale"
    ends a series. A result of None is an empty one.
    """

    n1: str
    n2: str
    peak: list[int | None]
    mean: list[float | None]


NEEDED_CASES = {
    "one leader": Case("7x20", "_x20", [7] * 4, [7] * 4),
    "two leaders at once": Case("7x20", "_x3 7x16", [7] * 4, [7] * 4),
    "election": Case("7x3 stale", "_x10 7x10", [7] * 4, [None, None, 7, 7]),
    "new leader without loads": Case(
        "7x3 stale", "_x6 1x2 7x11", [7] * 4, [None, 31 / 7, 59 / 11, 87 / 15]
    ),
    "brief leader with a peak": Case(
        "24 stale", "_ 7x20", [24, 7, 7, 7], [52 / 5, 80 / 9, 108 / 13, 8]
    ),
    "growth": Case("7x6 9x13", "_x20", [7, 9, 9, 9], [7, 67 / 9, 103 / 13, 139 / 17]),
    "decline": Case("7x5 4x14", "_x20", [7, 7, 7, 4], [7, 6, 70 / 13, 86 / 17]),
    "no leader for minutes": Case("7x3 stale", "_x20", [7, 7, None, None], [None] * 4),
    "never exported": Case("_x20", "_x20", [None] * 4, [None] * 4),
}

# The samples by node and executor, and the results at minutes 1 to 4.
LOAD_CASES = {
    "growth": ({"n1 a": "0.5x7 1x12", "n1 b": "0.25x20"}, [0.75, 1.25, 1.25, 1.25]),
    "two leaders see a shard on different executors": (
        {"n1 a": "1x20", "n1 b": "0x20", "n2 a": "0x20", "n2 b": "1x20"},
        [1] * 4,
    ),
    "election": ({"n1 a": "1x5 stale", "n2 a": "_x10 1x10"}, [1, None, 1, 1]),
    "replaced executor": ({"n1 a": "1x7 stale", "n1 b": "_x8 1x12"}, [1] * 4),
    "silent executor": ({"n1 a": "1x7 stale", "n1 b": "1x20"}, [2, 1, 1, 1]),
    "no loads": ({}, [None] * 4),
}


def series(metric, values, **labels):
    labels = {"namespace": "orders", "instance": "n1"} | labels
    text = ",".join(f'{name}="{value}"' for name, value in labels.items())
    return {"series": f"shard_coordinator_{metric}{{{text}}}", "values": values}


def query_test(title, query, inputs, results):
    """Expect a result for each minute, in thousandths, as Kubernetes reads it."""
    checks = [
        {
            "expr": f"round(1000 * ({query}))",
            # Versions of Prometheus differ on a sample at the very start of a range.
            "eval_time": f"{minute}m1s",
            "exp_samples": []
            if value is None
            else [{"labels": "{}", "value": round(1000 * value)}],
        }
        for minute, value in enumerate(results, start=1)
    ]
    return {"name": title, "interval": "15s", "input_series": inputs, "promql_expr_test": checks}


def test_an_empty_result_is_an_error_that_keeps_the_replicas():
    assert {trigger["metadata"]["ignoreNullValues"] for trigger in TRIGGERS} == {"false"}
    assert "fallback" not in SPEC | PEAK_SPEC


@pytest.mark.parametrize(
    ("spec", "models", "window_s"),
    [
        (SPEC, autoscaler.BY_MEAN, autoscaler.STABILISATION_S),
        (PEAK_SPEC, autoscaler.BY_PEAK, autoscaler.PEAK_STABILISATION_S),
    ],
)
def test_the_model_has_the_settings_of_the_files(spec, models, window_s):
    behavior = spec["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
    [up], [down] = behavior["scaleUp"]["policies"], behavior["scaleDown"]["policies"]
    assert spec["minReplicaCount"] == autoscaler.SIZE_MIN
    assert spec["maxReplicaCount"] == autoscaler.SIZE_MAX
    assert (up["type"], up["value"]) == ("Percent", autoscaler.GROWTH_PERCENT)
    assert up["periodSeconds"] == autoscaler.GROWTH_PERIOD_S
    assert down == {"type": "Pods", "value": 1, "periodSeconds": autoscaler.SHRINK_PERIOD_S}
    assert behavior["scaleDown"]["stabilizationWindowSeconds"] == window_s
    for trigger, model in zip(spec["triggers"], models, strict=True):
        assert trigger["metricType"] == "AverageValue"
        assert float(trigger["metadata"]["threshold"]) == model.threshold


def test_the_nodes_export_the_queried_metrics():
    names = set(SELECTOR.findall(" ".join([*QUERIES, POOL_NEEDED, POOL_LOAD])))
    assert len(names) == 3
    assert names <= set(served_names())


@pytest.mark.heavy
@needs_promtool
@pytest.mark.parametrize("is_pool", [False, True], ids=["namespace", "pool"])
def test_the_queries_of_the_needed_executors(tmp_path, is_pool):
    metric, labels, other, queries = "executors_needed", {}, {"namespace": "other"}, [PEAK, MEAN]
    if is_pool:
        metric, labels, other = "pool_executors_needed", {"pool": "eu"}, {"pool": "default"}
        queries = [SELECTOR.sub(POOL_NEEDED, query) for query in queries]
    tests = []
    for title, case in NEEDED_CASES.items():
        inputs = [
            series(metric, case.n1, **labels),
            series(metric, case.n2, instance="n2", **labels),
            series(metric, "99x20", **other),
        ]
        for query, results in zip(queries, [case.peak, case.mean], strict=True):
            tests.append(query_test(title, query, inputs, results))
    assert_rule_tests_pass(tmp_path, {"tests": tests})


@needs_promtool
@pytest.mark.parametrize(
    ("query", "other"),
    [
        (LOAD, {"namespace": "other", "executor": "orders-eu-a"}),
        (SELECTOR.sub(POOL_LOAD, LOAD), {"executor": "orders-us-a"}),
    ],
    ids=["namespace", "pool"],
)
def test_the_query_of_the_recent_load(tmp_path, query, other):
    tests = []
    for title, (samples, results) in LOAD_CASES.items():
        inputs = [series("executor_recent_load", "99x20", **other)]
        for source, values in samples.items():
            node, executor = source.split()
            labels = {"instance": node, "executor": f"orders-eu-{executor}"}
            inputs.append(series("executor_recent_load", values, **labels))
        tests.append(query_test(title, query, inputs, results))
    assert_rule_tests_pass(tmp_path, {"tests": tests})


@needs_promtool
def test_the_model_agrees_with_prometheus_on_an_hour_with_gaps(tmp_path):
    values = Random(0).choices([None, *range(5, 15)], k=241)
    text = " ".join(str(value or "stale") for value in values)
    inputs = [series("executors_needed", text), series("executor_recent_load", text, executor="a")]
    scrapes = [autoscaler.Scrape(value, value) for value in values]
    tests = []
    for query, model in zip(QUERIES, MODELS, strict=True):
        results = [model.query(scrapes[: 4 * minute + 1]) for minute in range(1, 61)]
        tests.append(query_test("an hour", query, inputs, results))
    assert_rule_tests_pass(tmp_path, {"tests": tests})
