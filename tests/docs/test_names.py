"""The metrics, settings, reasons and log events that operators' pages mention exist.

Every snake_case name in inline code must occur somewhere in the product's source files.
"""

import re

import pytest

from tests.docs.pages import PAGES, SOURCES, markdown_nodes, relative_to_root

TOPICS = {"runbook", "deployment", "draining", "operations", "security", "protocol"}


@pytest.mark.parametrize(
    "page", [p for p in PAGES if p.stem.lower() in TOPICS], ids=relative_to_root
)
def test_snake_case_names_occur_in_the_product(page):
    source = "\n".join(path.read_text() for path in SOURCES)
    # A metric is looked up without the prefix and suffixes that are added when it is exported.
    names = {
        re.sub(r"^shard_coordinator_|_(?:total|bucket)$", "", name)
        for code in markdown_nodes(page.read_text(), "code_inline")
        for name in re.findall(r"\b[a-z]+(?:_[a-z]+)+\b", code.content)
    }
    assert {name for name in names if name not in source} == set()
