"""Every relative link in every Markdown page leads to an existing file and heading."""

import re
from collections import Counter
from functools import cache
from urllib.parse import unquote, urlsplit

import pytest

from tests.docs.pages import PAGES, markdown_nodes, relative_to_root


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


def test_missing_files_and_anchors_are_reported(tmp_path):
    page = tmp_path / "a.md"
    page.write_text(
        "# The `[log]` table\n# Twice\n# Twice\n```\n# comment\n[x](code.md)\n```\n"
        "[x](#the-log-table) [x](a.md#twice-1) [x](#comment) [x](b.md) ![x](c.png)"
    )
    assert list(broken_links(page)) == ["#comment", "b.md", "c.png"]
