"""Every relative link in every Markdown page leads to an existing file and heading.

So does each address that the product names, or that a release prints.
"""

import re
from collections import Counter
from functools import cache
from urllib.parse import unquote, urlsplit

import pytest

from tests.docs.pages import (
    PAGES,
    PRODUCT_FOLDERS,
    ROOT,
    SOURCES,
    find_files,
    markdown_nodes,
    relative_to_root,
)


@cache
def anchors(page):
    """The anchors that GitHub gives the page's headings."""
    result, seen = set(), Counter()
    for heading in markdown_nodes(page.read_text(), "heading"):
        title = "".join(n.content for n in heading.walk() if n.type in {"text", "code_inline"})
        slug = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
        result.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
        seen[slug] += 1
    return result


def broken_links(page):
    for node in markdown_nodes(page.read_text(), "link", "image"):
        link = node.attrs["href" if node.type == "link" else "src"]
        url = urlsplit(link)
        if url.scheme:
            continue
        target = (page.parent / unquote(url.path)).resolve() if url.path else page
        has_anchor = url.fragment and target.suffix == ".md"
        if not target.exists() or (has_anchor and unquote(url.fragment) not in anchors(target)):
            yield link


@pytest.mark.parametrize("page", PAGES, ids=relative_to_root)
def test_links_resolve(page):
    assert list(broken_links(page)) == []


def broken_addresses(text):
    """Return the addresses like docs/runbook.md#heading that lead nowhere."""
    addresses = set(re.findall(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", text))
    assert addresses
    return sorted(
        (path, anchor)
        for path, anchor in addresses
        if not (ROOT / path).exists() or (anchor and anchor not in anchors(ROOT / path))
    )


def test_addresses_in_the_product_resolve():
    files = SOURCES + find_files(PRODUCT_FOLDERS, {".cfg", ".conf", ".env"})
    assert broken_addresses("\n".join(path.read_text() for path in files)) == []


def test_addresses_that_releases_print_resolve():
    assert broken_addresses((ROOT / "tests/docs/released-addresses.txt").read_text()) == []


def test_the_address_of_every_alert_is_recorded():
    alerts = (ROOT / "configs/prometheus/alerts.yml").read_text()
    recorded = (ROOT / "tests/docs/released-addresses.txt").read_text().splitlines()
    assert set(re.findall(r"docs/runbook\.md#\w+", alerts)) <= set(recorded)


def test_missing_addresses_are_reported():
    text = "docs/gone.md, docs/upgrade.md#gone and docs/upgrade.md#upgrade"
    assert broken_addresses(text) == [("docs/gone.md", ""), ("docs/upgrade.md", "gone")]


def test_missing_files_and_anchors_are_reported(tmp_path):
    page = tmp_path / "a.md"
    page.write_text(
        "# The `[log]` table\n# Twice\n# Twice\n```\n# comment\n[x](code.md)\n```\n"
        "[x](#the-log-table) [x](a.md#twice-1) [x](#comment) [x](b.md) ![x](c.png)"
    )
    assert list(broken_links(page)) == ["#comment", "b.md", "c.png"]
