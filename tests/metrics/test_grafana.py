"""The layout and PromQL queries of the Grafana dashboard in configs/grafana."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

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
    built_in = {"__interval", "__rate_interval", "__all"}
    assert set(re.findall(r"\$\{?(\w+)", DASHBOARD_JSON)) <= names | built_in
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
        "state_is_outvoted", "cpu_limit_cores", "hold_affects_few", "unhealthy_longest_seconds",
        "messages_overdue", "messages_dead", "executor_open_streams",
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


def test_panels_without_a_time_axis_query_only_the_present() -> None:
    # A range query also returns series that have ended, and such a panel shows their last values.
    panels = [panel for panel in PANELS if panel["type"] not in {"row", "timeseries"}]
    assert panels
    for panel in panels:
        for target in panel["targets"]:
            assert (target.get("instant"), target.get("range")) == (True, False), panel["title"]


# Each node's terms by cluster and node, and the first scrape that shows the election.
ELECTIONS = {
    **{
        f"at scrape {scrape}": ({"a n1": f"4x{scrape - 1} 5x120"}, scrape)
        for scrape in (41, 42, 43, 44, 60, 80)
    },
    "the leader's series ends": ({"a n1": "4x49 stale", "a n2": "4x50 5x120"}, 51),
    "all nodes are replaced": ({"a n1": "4x29 stale", "a n2": "_x90 5x120"}, 90),
    "the terms begin again": ({"a n1": "9x49 stale", "a n2": "_x50 1x120"}, 50),
    "another cluster has a higher term": ({"a n1": "4x49 5x120", "b n1": "9x170"}, 50),
}


@pytest.mark.heavy
@needs_promtool
@pytest.mark.parametrize("step_s", [15, 60, 600])
def test_the_annotation_marks_each_election_once(tmp_path: Path, step_s: int) -> None:
    """Grafana evaluates it once per step, and lengthens the step with the dashboard's range."""
    (annotation,) = DASHBOARD["annotations"]["list"]
    query = annotation["expr"].replace("$job", "").replace("$cluster", ".*")
    query = query.replace("$__interval", f"{step_s}s")
    tests = []
    for title, (terms, scrape) in ELECTIONS.items():
        series = []
        for source, values in terms.items():
            cluster, node = source.split()
            labels = f'{{cluster="{cluster}",instance="{node}"}}'
            series.append({"series": f"{PREFIX}raft_term{labels}", "values": values})
        checks = [
            {
                "expr": f"count(({query}) > 0)",  # Grafana marks positive values
                "eval_time": f"{at_s}s",
                "exp_samples": [{"labels": "{}", "value": 1}]
                if at_s - step_s < 15 * scrape <= at_s
                else [],
            }
            for at_s in range(0, 1801, step_s)
        ]
        tests.append(
            {"name": title, "interval": "15s", "input_series": series, "promql_expr_test": checks}
        )
    assert_rule_tests_pass(tmp_path, {"tests": tests})
