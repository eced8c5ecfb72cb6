"""The alert rules and the reference follow the table of conditions. `make rewrite` updates both."""

import os
import re
from pathlib import Path

import pytest

from coordinator.core.queries.conditions import executors
from coordinator.core.queries.conditions.table import CONDITIONS
from tests.metrics.configs import ALERT_PREFIX, ALERTS_FILE, CONFIGS, RULES
from tests.metrics.rule_text import GENERATED, with_generated_rules

PAGE = CONFIGS.parent / "docs" / "reference" / "operations.md"
HEADER = "| Kind | Meaning | Highest severity | Alert |\n|---|---|---|---|\n"


def assert_file_has(path: Path, text: str) -> None:
    if os.environ.get("REWRITE"):
        path.write_text(text)
    else:
        assert path.read_text() == text, "run `make rewrite`"


def test_the_generated_rules_are_current():
    assert_file_has(ALERTS_FILE, with_generated_rules(ALERTS_FILE.read_text()))


def test_the_other_alerts_of_conditions_follow_the_table():
    for alert in (row.alert for row in CONDITIONS if row.alert and row.alert.name not in GENERATED):
        assert RULES[alert.name]["for"] == f"{alert.for_minutes}m"
        assert RULES[alert.name]["labels"] == {"severity": alert.severity}


@pytest.mark.parametrize(
    ("alert", "term"),
    [
        ("WorkerRequestsFailing", f"> {executors.FAILED_SHARE:g}"),
        ("WorkerRequestsFailing", f'"{"|".join(executors.CLIENT_ERRORS)}"'),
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
