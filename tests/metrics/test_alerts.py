"""Prometheus alert rules use existing metrics, match the runbook, and fire at the right time.

For each alert, scenarios.py has input series and the minute at which it must fire. `promtool test
rules` evaluates them. In its notation, "1x9" is the value 1 followed by nine more, "0+5x9" grows by
5 per sample, and "stale" ends a series.
"""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from coordinator.core.commands import Reason
from coordinator.core.planner import BlockedReason
from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.core.tracking.heartbeat import ERROR_CAUSES
from coordinator.metrics.definitions import PREFIX
from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE, CONFIGS, RULES, RUNBOOK, served_names
from tests.metrics.promtool import (
    assert_promtool_succeeds,
    assert_rule_tests_pass,
    needs_promtool,
)
from tests.metrics.rule_text import GENERATED
from tests.metrics.scenarios import SCENARIOS, Scenario


@pytest.mark.parametrize("path", ["prometheus/alerts.yml", "grafana/shard-coordinator.json"])
def test_referenced_metrics_exist(path: str) -> None:
    referenced = set(re.findall(rf"{PREFIX}[a-z_]+", (CONFIGS / path).read_text()))
    assert len(referenced) > 15  # the pattern still finds the names
    assert referenced - served_names() == set()


def test_referenced_label_values_exist() -> None:
    # The values that a rule may use for each label. Those of `job` and `code` are patterns.
    known = {
        "reason": {reason.value for reason in BlockedReason},
        "kind": {condition.kind for condition in CONDITIONS},
        "cause": set(ERROR_CAUSES),
        "state": {"active"},
        "outcome": {"ok", *(reason.value for reason in Reason)},
        "job": {".*shard-coordinator"},
        "code": {"5..", "503"},
        "route": {"/leader", "/readyz", ".*/owner"},
        "alertname": {ALERT_PREFIX + alert for alert in RULES},
        "alertstate": {"firing"},
        "level": {"error", "critical"},
    }
    text = " ".join(rule["expr"] for rule in RULES.values())
    # Every label matcher: label="value", with =, !=, =~ or !~.
    for label, values in re.findall(r'(\w+)[!=]~?"([^"]*)"', text):
        assert set(values.split("|")) <= known[label], label


def test_runbook_has_one_section_per_alert() -> None:
    documented = re.findall(rf"^### {ALERT_PREFIX}(\w+)$", RUNBOOK, re.MULTILINE)
    assert documented == list(RULES)
    paragraphs = re.split(rf"^### {ALERT_PREFIX}\w+$", RUNBOOK, flags=re.MULTILINE)[1:]
    for alert, paragraph in zip(documented, paragraphs, strict=True):
        assert len(paragraph) > 150, alert  # more than a stub
        assert "**Fix:**" in paragraph, alert
        assert (
            RULES[alert]["annotations"]["runbook"]
            == f"docs/runbook.md#{ALERT_PREFIX}{alert}".lower()
        )


def test_every_alert_has_a_severity_and_summary() -> None:
    for alert, rule in RULES.items():
        assert rule["labels"]["severity"] in {"page", "ticket"}, alert
        assert rule["annotations"]["summary"].endswith("."), alert


def test_every_alert_has_a_scenario() -> None:
    assert list(SCENARIOS) == list(RULES)


@needs_promtool
def test_promtool_accepts_the_rules_and_configuration() -> None:
    assert_promtool_succeeds("check", "rules", ALERTS_FILE)
    assert_promtool_succeeds("check", "config", CONFIGS / "prometheus" / "prometheus.yml")


def step_minutes(scenario: Scenario) -> int:
    """Minutes between evaluations. Long scenarios use larger steps to keep promtool fast."""
    return 1 if scenario.fires_after_minutes < 60 else 5


def input_series(scenario: Scenario) -> list[dict[str, str]]:
    """The scenario's series in promtool's notation, lasting beyond the time of the alert."""
    step = step_minutes(scenario)
    repeats = scenario.fires_after_minutes // step + 2
    constant = [
        {"series": name, "values": f"{value}x{repeats}"}
        for name, value in scenario.constant.items()
    ]
    growing = [
        {"series": name, "values": f"0+{value * step}x{repeats}"}
        for name, value in scenario.increase_per_minute.items()
    ]
    return constant + growing


def expectations(alert: str, scenario: Scenario) -> list[dict[str, Any]]:
    """promtool checks that the alert fires on time, and not one evaluation earlier."""
    labels = {
        "alertname": ALERT_PREFIX + alert,
        "alertstate": "firing",
        "severity": RULES[alert]["labels"]["severity"],
        **scenario.labels,
    }
    text = ",".join(f'{key}="{value}"' for key, value in labels.items())
    fires = {"labels": f"ALERTS{{{text}}}", "value": 1}
    query = f'ALERTS{{alertname="{ALERT_PREFIX}{alert}",alertstate="firing"}}'
    firing_minute = scenario.fires_after_minutes
    checks = [{"expr": query, "eval_time": f"{firing_minute}m", "exp_samples": [fires]}]
    if firing_minute > 0:
        quiet_minute = firing_minute - step_minutes(scenario)
        checks.append({"expr": query, "eval_time": f"{quiet_minute}m", "exp_samples": []})
    return checks


@pytest.mark.heavy
@needs_promtool
@pytest.mark.parametrize("step", [1, 5])
def test_alerts_fire_on_time_and_not_earlier(tmp_path: Path, step: int) -> None:
    suite = {
        "rule_files": [str(ALERTS_FILE)],
        "evaluation_interval": f"{step}m",
        "tests": [
            {
                "name": alert,
                "interval": f"{step}m",
                "input_series": input_series(scenario),
                "promql_expr_test": expectations(alert, scenario),
            }
            for alert, scenario in SCENARIOS.items()
            if step_minutes(scenario) == step
        ],
    }
    assert_rule_tests_pass(tmp_path, suite)


@needs_promtool
def test_the_alert_for_a_firewall_names_hosts_and_ports_and_outlasts_an_election(tmp_path: Path):
    labels = SCENARIOS["WorkersUnreachable"].labels
    (series,) = SCENARIOS["WorkersUnreachable"].constant
    summary = (
        "Workers of orders on web-a cannot connect to web-c at 10.0.0.3:7100, although its workers"
        " are running. Allow TCP to these addresses in the firewalls at both ends, inbound and"
        " outbound, and check the routes. Workers"
        " that were cut off return by themselves."
    )
    alert = {
        "exp_labels": labels | {"severity": "page"},
        "exp_annotations": RULES["WorkersUnreachable"]["annotations"] | {"summary": summary},
    }
    checks = [
        {"alertname": f"{ALERT_PREFIX}WorkersUnreachable", "eval_time": at, "exp_alerts": alerts}
        for at, alerts in [("45s", [alert]), ("2m", [])]
    ]
    inputs = [{"series": series, "values": "1 1 stale"}]
    test = {"interval": "15s", "input_series": inputs, "alert_rule_test": checks}
    suite = {"rule_files": [str(ALERTS_FILE)], "evaluation_interval": "15s", "tests": [test]}
    assert_rule_tests_pass(tmp_path, suite)


@needs_promtool
def test_the_alert_for_a_health_check_names_an_executor_and_its_present_error(tmp_path: Path):
    longest = PREFIX + 'unhealthy_longest_seconds{{namespace="{}",executor="{}",error="{}"}}'
    series = {
        f'{PREFIX}hold{{namespace="orders",kind="unhealthy"}}': "1 1 1 1 stale",
        longest.format("orders", "e1", "disk full"): "10 70 130 stale",
        longest.format("orders", "e2", "timeout"): "_ _ _ 20 stale",
        longest.format("carts", "e3", "refused"): "1x9",
    }
    summary = (
        "Executors in orders fail their own health check{}."
        " `shardctl executor list` shows each one's error."
    )
    annotations = RULES["ExecutorUnhealthy"]["annotations"]
    examples = {"2m": ", such as e1 (disk full)", "3m": ", such as e2 (timeout)", "4m": ""}
    checks = [
        {
            "alertname": f"{ALERT_PREFIX}ExecutorUnhealthy",
            "eval_time": at,
            "exp_alerts": [
                {
                    "exp_labels": {"namespace": "orders", "severity": "page"},
                    "exp_annotations": annotations | {"summary": summary.format(example)},
                }
            ],
        }
        for at, example in examples.items()
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "alert_rule_test": checks}
    assert_rule_tests_pass(tmp_path, {"rule_files": [str(ALERTS_FILE)], "tests": [test]})


@pytest.mark.heavy
@needs_promtool
@pytest.mark.parametrize("scrape_s", [15, 30, 60])
@pytest.mark.parametrize(("fault_minutes", "pages"), [(1, False), (6, True)])
def test_failing_requests_page_only_while_they_fail(tmp_path, scrape_s, fault_minutes, pages):
    per_minute = 60 // scrape_s
    failing = 100 * fault_minutes * per_minute
    errors = f"0x{5 * per_minute} 100+100x{failing // 100 - 1} {failing}x{10 * per_minute}"
    series = {
        'worker_errors_total{cause="store"}': errors,
        "worker_requests_total": f"0+100x{25 * per_minute}",
        'http_requests_total{code="503"}': errors,
        'http_requests_total{code="200"}': f"0+100x{25 * per_minute}",
    }
    firing = 'ALERTS{alertname=~".*RequestsFailing",alertstate="firing"}'
    both = [{"labels": "{}", "value": 2}] if pages else []
    end = 5 + fault_minutes
    checks = [
        {"expr": f"count(max_over_time({firing}[1h]))", "eval_time": "20m", "exp_samples": both},
        {"expr": f"count({firing})", "eval_time": f"{end}m", "exp_samples": both},
        {"expr": firing, "eval_time": f"{end + 2}m15s", "exp_samples": []},
    ]
    inputs = [{"series": PREFIX + name, "values": values} for name, values in series.items()]
    test = {"interval": f"{scrape_s}s", "input_series": inputs, "promql_expr_test": checks}
    suite = {"rule_files": [str(ALERTS_FILE)], "evaluation_interval": "15s", "tests": [test]}
    assert_rule_tests_pass(tmp_path, suite)


def test_no_rule_aggregates_over_clusters() -> None:
    """Every aggregation must keep the labels `job` and `cluster`, which identify a cluster."""
    for alert, rule in RULES.items():
        pattern = r"\b(sum|min|max|avg|count|group)\b(?! by \(job, cluster)"
        assert not re.search(pattern, rule["expr"]), alert


@pytest.mark.heavy
@needs_promtool
@pytest.mark.parametrize("label", ["job", "cluster"])
def test_a_healthy_cluster_does_not_hide_another(tmp_path: Path, label: str) -> None:
    # A target that is down but is not a coordinator node must raise no alert.
    series = {f'up{{{label}="healthy",instance="another-program"}}': "0x9"}
    for cluster, up, is_leader in [
        ("healthy", "1x9", "1x9"),
        ("leaderless", "1x9", "0x9"),
        ("down", "1 0x8", "1 stale"),
    ]:
        labels = f'{{{label}="{cluster}",instance="n1"}}'
        series[f"up{labels}"] = up
        series[f"{PREFIX}raft_is_leader{labels}"] = is_leader
        # The rules recognise a node by this series, whatever its value. It ends with the node.
        series[f"{PREFIX}build_info{labels}"] = is_leader
    firing = [("NoLeader", "leaderless"), ("NoLeader", "down"), ("NodeDown", "down")]
    expected = {
        "expr": f'count by (alertname, {label}) (ALERTS{{alertstate="firing"}})',
        "eval_time": "9m",
        "exp_samples": [
            {"labels": f'{{alertname="{ALERT_PREFIX}{alert}",{label}="{cluster}"}}', "value": 1}
            for alert, cluster in firing
        ],
    }
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [expected]}
    assert_rule_tests_pass(tmp_path, {"rule_files": [str(ALERTS_FILE)], "tests": [test]})


@pytest.mark.heavy
@needs_promtool
@pytest.mark.parametrize(("node_share", "fires"), [(0.68, False), (0.72, True)])
def test_cpu_headroom_counts_only_the_nodes(tmp_path: Path, node_share, fires) -> None:
    series = {
        f'{PREFIX}cpu_limit_cores{{instance="n1"}}': "0.5x20",
        'process_cpu_seconds_total{instance="n1"}': f"0+{30 * node_share:g}x20",
        'process_cpu_seconds_total{instance="another-program"}': "0+60x20",
    }
    check = {
        "expr": f'count(ALERTS{{alertname="{ALERT_PREFIX}CpuHeadroomLow",alertstate="firing"}})',
        "eval_time": "20m",
        "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [check],
    }
    assert_rule_tests_pass(tmp_path, {"rule_files": [str(ALERTS_FILE)], "tests": [test]})


def assert_fires_as_drawn(folder: Path, alert: str, scrapes: str, states: str, scrape_s: int):
    """A scrape is "x" with the fault and "-" without data. A state is "!" while the alert fires."""
    inputs = [
        {"series": name, "values": " ".join(str(n) if c == "x" else "stale" for c in scrapes)}
        for name, n in SCENARIOS[alert].constant.items()
    ]
    checks = [
        {
            "expr": 'count(ALERTS{alertstate="firing"})',
            "eval_time": f"{index * scrape_s}s",
            "exp_samples": [{"labels": "{}", "value": 1}] * (state == "!"),
        }
        for index, state in enumerate(states)
    ]
    rules = folder / "rule.yml"
    rules.write_text(json.dumps({"groups": [{"name": alert, "rules": [RULES[alert]]}]}))
    test = {"interval": f"{scrape_s}s", "input_series": inputs, "promql_expr_test": checks}
    suite = {"rule_files": [str(rules)], "evaluation_interval": "15s", "tests": [test]}
    assert_rule_tests_pass(folder, suite)


@needs_promtool
@pytest.mark.parametrize(
    ("scrape_s", "scrapes", "states"),
    [
        (15, "xxxx--------", "............"),  # a gap does not prolong a short fault
        (15, "x-x-x-x-x-x-", "............"),
        (15, "xx-xxx", ".....!"),  # nor does it restart the wait
        (15, "xxxxx-----xx-------", "....!!!!!!!!!!!!!!."),
        (60, "x---", "...."),
        (60, "xx-x---", ".!!!!!."),
    ],
)
def test_a_gap_neither_starts_nor_ends_a_page(tmp_path: Path, scrape_s, scrapes, states):
    assert_fires_as_drawn(tmp_path, "ShardsFailing", scrapes, states, scrape_s)


@needs_promtool
@pytest.mark.long
@pytest.mark.parametrize("alert", [alert for alert in GENERATED if SCENARIOS[alert].constant])
def test_every_generated_alert_outlasts_a_gap(tmp_path: Path, alert):
    minutes = SCENARIOS[alert].fires_after_minutes
    assert_fires_as_drawn(tmp_path, alert, "x" * minutes + "x-x", "." * minutes + "!!!", 60)


@needs_promtool
@pytest.mark.parametrize(("code", "pages"), [(503, False), (500, True)])
def test_a_lookup_without_an_owner_is_no_fault_of_the_node(tmp_path: Path, code, pages):
    series = f'{PREFIX}http_requests_total{{route="/shards/{{key}}/owner",code="{code}"}}'
    check = {
        "expr": f'count(ALERTS{{alertname="{ALERT_PREFIX}RequestsFailing"}})',
        "eval_time": "5m",
        "exp_samples": [{"labels": "{}", "value": 1}] * pages,
    }
    inputs = [{"series": series, "values": "0+60x5"}]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [check]}
    assert_rule_tests_pass(tmp_path, {"rule_files": [str(ALERTS_FILE)], "tests": [test]})
