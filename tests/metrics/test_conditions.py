"""The alert rules and the reference follow the table of conditions. `make rewrite` updates both."""

import os
import re
from pathlib import Path

import pytest

from coordinator.core.queries.conditions import balancing, executors
from coordinator.core.queries.conditions.table import CONDITIONS
from coordinator.metrics.definitions import PREFIX
from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE, CONFIGS, RULES

PAGE = CONFIGS.parent / "docs" / "reference" / "operations.md"
HEADER = "| Kind | Meaning | Highest severity | Alert |\n|---|---|---|---|\n"


def assert_file_has(path: Path, text: str) -> None:
    if os.environ.get("REWRITE"):
        path.write_text(text)
    else:
        assert path.read_text() == text, "run `make rewrite`"


def with_rule(text: str, condition) -> str:
    """Replace the lines between the name and the annotations of the condition's alert."""
    alert = condition.alert
    pattern = rf"alert: {ALERT_PREFIX}{alert.name}\n(?P<expr>.*?)( +for: \w+\n)? +labels: .*?\n"
    rule = re.search(pattern, text, re.DOTALL)
    lines = rule["expr"]
    if alert.reads_hold:
        series = f'{PREFIX}hold{{kind="{condition.kind}"}}'
        lines = f"        expr: max by (job, cluster, namespace) ({series}) == 1\n"
    if alert.for_minutes:
        lines += f"        for: {alert.for_minutes}m\n"
    lines += f"        labels: {{ severity: {alert.severity} }}\n"
    return text[: rule.start("expr")] + lines + text[rule.end() :]


def test_the_alerts_of_conditions_are_those_of_the_table():
    text = ALERTS_FILE.read_text()
    for condition in CONDITIONS:
        if condition.alert:
            text = with_rule(text, condition)
    assert_file_has(ALERTS_FILE, text)


@pytest.mark.parametrize(
    ("alert", "term"),
    [
        ("ChangesUnsaved", f">= {executors.UNSAVED_S:g}"),
        ("StopFailed", f"[{executors.RECENT_MINUTES}m]"),
        ("WorkerRequestsFailing", f"> {executors.FAILED_SHARE:g}"),
        ("WorkerRequestsFailing", f'"{"|".join(executors.CLIENT_ERRORS)}"'),
        ("Blocked", f'"{"|".join(balancing.LASTING_BLOCKS)}"'),
    ],
)
def test_an_alert_that_reads_other_series_has_the_threshold_of_the_check(alert, term):
    assert re.search(rf"{re.escape(term)}(?![\d.])", RULES[alert]["expr"])


def test_no_reason_has_two_remedies():
    reasons = [reason for condition in CONDITIONS for reason in condition.remedies]
    assert len(reasons) == len(set(reasons))


def test_the_reference_lists_every_condition():
    table = HEADER
    for kind, detect, severity, alert, _ in sorted(CONDITIONS):
        link = "None"
        if alert:
            anchor = (ALERT_PREFIX + alert.name).lower()
            link = f"[{alert.name}](../runbook.md#{anchor}), a {alert.severity}"
        meaning = detect.__doc__.splitlines()[0]
        table += f"| `{kind}` | {meaning} | {severity} | {link} |\n"
    text, count = re.subn(rf"{re.escape(HEADER)}(\|.*\n)*", table, PAGE.read_text())
    assert count == 1
    assert_file_has(PAGE, text)
