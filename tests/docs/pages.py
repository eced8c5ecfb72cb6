"""Finds and parses the project's Markdown pages and source files.

The documentation tests use this to check the pages' links, commands and names against the product.
"""

import os
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.tree import SyntaxTreeNode

ROOT = Path(__file__).parents[2]
PRODUCT_FOLDERS = ("coordinator", "client", "configs")


def find_files(folders, suffixes):
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*"))
    return sorted(path for path in paths if path.suffix in suffixes and path.is_file())


PAGES = sorted(ROOT.glob("*.md")) + find_files(
    (*PRODUCT_FOLDERS, "docs", "bench", "tests"), {".md"}
)
"""The Markdown pages to check."""
SOURCES = find_files(
    PRODUCT_FOLDERS,
    {".py", ".js", ".mjs", ".html", ".json", ".yml", ".yaml", ".toml", ".sh", ".service"},
)
"""The product's own files, in which the tests look for the names and commands that are
mentioned."""


def relative_to_root(path):
    return str(path.relative_to(ROOT))


def markdown_nodes(text, *types):
    """Return the syntax nodes of these markdown-it types, such as "link" or "fence"."""
    tree = SyntaxTreeNode(MarkdownIt().enable("table").parse(text))
    return [node for node in tree.walk() if node.type in types]


def assert_page_is_current(page: Path, generated: str) -> None:
    """Compare a page with its generated text. `make rewrite` sets REWRITE, to update it first."""
    if os.environ.get("REWRITE"):
        page.write_text(generated)
    assert page.read_text() == generated, "Run `make rewrite`."
