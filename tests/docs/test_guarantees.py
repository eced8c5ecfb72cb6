"""Each guarantee links to a test that exists: `[test](FILE "FUNCTION")`."""

import re

import pytest

from tests.docs.pages import markdown_nodes
from tests.rig.releases import ROOT

PAGE = ROOT / "docs" / "guarantees.md"


def linked_tests(node):
    links = (child.attrs for child in node.walk() if child.type == "link")
    return [(a["href"], a.get("title")) for a in links if re.search(r"/test_\w+\.py$", a["href"])]


@pytest.mark.parametrize(
    ("path", "name"),
    [test for link in markdown_nodes(PAGE.read_text(), "link") for test in linked_tests(link)],
)
def test_a_linked_test_exists(path, name):
    source = (PAGE.parent / path).read_text()
    assert name in re.findall(r"^(?:async )?def (test_\w+)", source, re.MULTILINE)


@pytest.mark.parametrize("heading", ["Ownership", "Node failures"])
def test_each_row_links_to_a_test(heading):
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    _header, *rows = markdown_nodes(section, "tr")
    assert [row.children[0].children[0].content for row in rows if not linked_tests(row)] == []
