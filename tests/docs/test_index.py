"""The index and the site's navigation list every page, in the same sections and order."""

import re

from tests.docs.pages import ROOT


def sections(text, heading, page, folder):
    _, *parts = re.split(heading, text, flags=re.MULTILINE)
    return [
        (title, (folder / path).resolve())
        for title, body in zip(parts[::2], parts[1::2], strict=True)
        for path in re.findall(page, body)
    ]


INDEX = ROOT / "docs/README.md"
LISTED = sections(INDEX.read_text(), r"^## (.+)", r"\]\((.+?)\)", INDEX.parent)


def test_the_index_matches_the_navigation():
    navigation = (ROOT / "docs/site/mkdocs.yml").read_text().partition("\nnav:\n")[2]
    assert sections(navigation, r"^  - (.+):$", r"\S+\.md", ROOT) == LISTED


def test_the_index_lists_every_page_once():
    pages = {*ROOT.glob("docs/**/*.md"), ROOT / "bench/README.md", ROOT / "CHANGELOG.md"} - {INDEX}
    assert sorted(path for _, path in LISTED) == sorted(page.resolve() for page in pages)
