"""MkDocs hooks that build the site from Markdown that is written for the repository.

Every file keeps its path in the repository, so relative links work unchanged. A linked file that is
not Markdown gets a page with its text. A Python module in the navigation gets its reference.
"""

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

ROOT: Final = Path(__file__).resolve().parents[2]
MERMAID: Final = Path(sys.prefix, "package/dist/mermaid.tiny.js")
"""`make docs` puts it there if npm is installed. Without it, diagrams are shown as text."""
MERMAID_URI: Final = "assets/mermaid.js"
IMAGES: Final = {".png", ".svg", ".gif", ".jpg"}
LINK: Final = re.compile(r"\]\(([\w./-]+)[#) ]")
FENCE_LABEL: Final = re.compile(r"^( *```\w+) .+$", re.MULTILINE)
"""Tests find an example by the word after its language."""
TABLE_ROW: Final = re.compile(r"^\|.+", re.MULTILINE)
CODE: Final = re.compile(r"`.+?`")
CODE_OR_BRACKETS: Final = re.compile(r"(`+).+?\1|\] \[", re.DOTALL)
"""Outside code, `[a] [b]` would be a link."""


class SourcePage(File):
    """A generated page that has the path of a file or folder, so that links to that lead here."""

    def is_documentation_page(self) -> bool:
        """MkDocs would decide by the suffix."""
        return True


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Replace the files of docs/ with the pages of the repository and all that they link to."""
    site = Files(file for file in files if file.src_dir != config.docs_dir)  # the theme's files
    listed = [ROOT / uri for uri in _listed_pages(config.nav)]
    pending = listed.copy()
    while pending:
        path = pending.pop()
        # MkDocs reports the links to files that we leave out.
        if not (path.exists() and path.is_relative_to(ROOT)) or _uri(path) in site.src_uris:
            continue
        if path.suffix in {".md", *IMAGES}:
            file = File(_uri(path), str(ROOT), config.site_dir, use_directory_urls=False)
        else:
            text = _reference(path) if path in listed else _source(path)
            file = SourcePage.generated(config, _uri(path), content=text)
            file.name = path.name  # with the suffix, so that a.py and a.md get different pages
        file.inclusion = InclusionLevel.NOT_IN_NAV
        site.append(file)
        if path.suffix == ".md":
            links = LINK.findall(path.read_text())
            pending += (Path(os.path.normpath(path.parent / link)) for link in links)
    if MERMAID.exists():
        site.append(File.generated(config, MERMAID_URI, abs_src_path=str(MERMAID)))
    return site


def on_page_markdown(markdown: str, **_: object) -> str:
    """Rewrite what GitHub accepts and Python-Markdown reads differently."""
    markdown = FENCE_LABEL.sub(r"\1", markdown)
    markdown = TABLE_ROW.sub(lambda row: CODE.sub(_unescape_pipes, row[0]), markdown)
    return CODE_OR_BRACKETS.sub(lambda match: match[0] if match[1] else r"] \[", markdown)


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Draw diagrams with our copy of Mermaid, or not at all. The theme would download one."""
    diagram = '<pre class="mermaid">'
    if diagram in html and MERMAID.exists():
        return f'{html}<script src="{get_relative_url(MERMAID_URI, page.url)}"></script>'
    return html.replace(diagram, "<pre>")


def _unescape_pipes(code: re.Match[str]) -> str:
    return code[0].replace(r"\|", "|")


def _uri(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def _listed_pages(nav: object) -> Iterator[str]:
    if isinstance(nav, str):
        yield nav
    elif isinstance(nav, list | dict):
        for entry in nav.values() if isinstance(nav, dict) else nav:
            yield from _listed_pages(entry)


def _reference(module: Path) -> str:
    parts = module.relative_to(ROOT / "client").with_suffix("").parts
    name = ".".join(parts).removesuffix(".__init__")
    return f"---\nsearch: {{boost: 0.3}}\n---\n::: {name}"  # a search lists the guides first


def _source(path: Path) -> str:
    """Return a page with the text of a file, or of the files in a folder."""
    page = f"---\nsearch: {{exclude: true}}\n---\n# `{_uri(path)}`\n"
    for file in sorted(filter(Path.is_file, path.iterdir())) if path.is_dir() else [path]:
        heading = f"## `{file.name}`" if path.is_dir() else ""
        page += f"\n{heading}\n\n``````{file.suffix[1:]}\n{file.read_text()}\n``````\n"
    return page
