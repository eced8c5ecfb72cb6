"""docs/reference/metrics.md matches the metric definitions. `make rewrite` regenerates it."""

import os
from pathlib import Path

from coordinator.metrics.definitions import (
    COUNTERS,
    GAUGES,
    HISTOGRAMS,
    OTHERS,
    Definitions,
)
from coordinator.metrics.namespaces import EXECUTORS_MAX, NAMESPACES_MAX

PAGE = Path(__file__).parents[2] / "docs" / "reference/metrics.md"
SCOPES = {"": "", "leader only": ", leader only", "leader only, resets each term": ", per term"}
"""A help text may end in "; SCOPE". Metrics of each scope get a table of their own, and this maps
the scope to the ending of that table's title."""


def render_tables(title: str, metrics: Definitions, suffix: str = "") -> str:
    """Render these metrics as Markdown tables, one per scope. `suffix` is added to each name."""
    rows: dict[str, list[str]] = {}
    for name, (text, labels) in metrics.items():
        description, _, scope = text.rpartition("; ")
        if scope not in SCOPES:
            description, scope = text, ""
        label_list = "{" + ",".join(labels) + "}" if labels else ""
        series = name + suffix + label_list
        rows.setdefault(title + SCOPES[scope], []).append(f"| `{series}` | {description} |")
    return "\n\n".join(
        "\n".join([f"## {heading}\n", "| Series | Description |", "|---|---|", *lines])
        for heading, lines in rows.items()
    )


def render_reference() -> str:
    parts = (
        # `OTHERS` holds `build_info`, which the page lists with the gauges.
        render_tables("Gauges", {**GAUGES, **OTHERS}),
        render_tables("Counters", COUNTERS, "_total"),
        render_tables("Histograms", HISTOGRAMS),
    )
    return "\n\n".join(parts) + "\n"


def test_page_lists_every_metric() -> None:
    preface, heading, listed = PAGE.read_text().partition("## Gauges")
    if os.environ.get("REWRITE"):
        PAGE.write_text(preface + render_reference())
    else:
        assert heading + listed == render_reference(), "run `make rewrite`"


def test_page_states_the_series_limits() -> None:
    text = PAGE.read_text()
    assert f"the {NAMESPACES_MAX} oldest namespaces" in text
    assert f"{EXECUTORS_MAX:,} executors" in text
