"""The layout and PromQL queries of the Grafana dashboard in configs/grafana."""

import json
import re
from pathlib import Path
from typing import Any

from coordinator.metrics.definitions import METRICS, PREFIX
from tests.metrics.configs import CONFIGS, RUNBOOK
from tests.metrics.promtool import (
    assert_promtool_succeeds,
    assert_rule_tests_pass,
    needs_promtool,
)

DASHBOARD_JSON = (CONFIGS / "grafana" / "shard-coordinator.json").read_text()
DASHBOARD: dict[str, Any] = json.loads(DASHBOARD_JSON)
PANELS: list[dict[str, Any]] = DASHBOARD["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel.get("targets", [])]
COLUMNS = 24


def test_panels_have_unique_ids_and_do_not_overlap() -> None:
    ids = [panel["id"] for panel in PANELS]
    assert len(ids) == len(set(ids))
    taken: set[tuple[int, int]] = set()
    for panel in PANELS:
        position = panel["gridPos"]
        cells = {
            (x, y)
            for x in range(position["x"], position["x"] + position["w"])
            for y in range(position["y"], position["y"] + position["h"])
        }
        assert not cells & taken, panel["title"]
        assert position["x"] + position["w"] <= COLUMNS
        taken |= cells


def test_queries_use_the_selected_datasource_and_namespace() -> None:
    for panel in PANELS:
        for target in panel.get("targets", []):
            assert target["datasource"]["uid"] == "${datasource}"
    names = {variable["name"] for variable in DASHBOARD["templating"]["list"]}
    # Every $variable is defined by the dashboard or built into Grafana.
    assert set(re.findall(r"\$\{?(\w+)", DASHBOARD_JSON)) <= names | {"__rate_interval", "__all"}
    for query in QUERIES:
        # Each metric name in the query, with the label matchers in braces that follow it.
        for name, matchers in re.findall(rf"{PREFIX}(\w+)(\{{[^}}]*\}})?", query):
            assert 'job="$job",cluster=~"$cluster"' in matchers, query
            base = re.sub(r"_(total|bucket)$", "", name)
            _, labels = METRICS[base]
            if "namespace" in labels:
                assert 'namespace=~"$namespace"' in matchers, query


def test_every_metric_has_a_panel_unless_it_is_listed_as_an_exception() -> None:
    missing = {name for name in METRICS if PREFIX + name not in DASHBOARD_JSON}
    # These serve only alerts and ad hoc queries.
    assert missing <= {
        "build_info", "raft_members", "raft_certificate_left_seconds", "raft_peers_connected",
        "raft_is_quarantined", "api_certificate_left_seconds",
        "raft_disk_fault", "raft_log_entries", "snapshot_age_seconds", "watch_waiters_max",
        "http_connections_max", "namespaces", "namespaces_unlisted", "executors_unlisted",
        "handoffs_open", "shards_unmeasured", "executor_shards", "executor_heartbeat_age_seconds",
        "handoffs", "claims", "log_lines", "plan_seconds", "http_connections_held_back",
        "shards_waiting", "pool_executors_needed", "shards_ended", "state_has_diverged",
        "state_is_outvoted", "cpu_limit_cores", "hold_affects_few",
    }  # fmt: skip


@needs_promtool
def test_promtool_accepts_every_query(tmp_path: Path) -> None:
    rules = [
        {
            "record": f"panel:{number}",
            "expr": query.replace("$__rate_interval", "5m").replace("$namespace", ".*"),
        }
        for number, query in enumerate(QUERIES)
    ]
    path = tmp_path / "queries.yml"
    path.write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}))
    assert_promtool_succeeds("check", "rules", path)


def test_panels_named_in_the_runbook_exist() -> None:
    # The runbook writes panel titles in *italics*.
    referenced = set(re.findall(r" \*(\w[\w ]+)\*", " ".join(RUNBOOK.split())))
    assert referenced
    assert referenced <= {panel["title"] for panel in PANELS}


@needs_promtool
def test_replication_lag_has_a_value_per_node(tmp_path: Path) -> None:
    (query,) = [query for query in QUERIES if "raft_applied_index" in query]
    series = [
        {"series": f'{PREFIX}raft_commit_index{{instance="n1"}}', "values": "10"},
        {"series": f'{PREFIX}raft_applied_index{{instance="n2"}}', "values": "7"},
    ]
    expected = {
        "expr": query.replace("$job", "").replace("$cluster", ".*"),
        # The lag of n2 is the highest commit index, 10, minus its own applied index, 7.
        "exp_samples": [{"labels": '{instance="n2"}', "value": 3}],
    }
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [expected]}
    assert_rule_tests_pass(tmp_path, {"tests": [case]})
