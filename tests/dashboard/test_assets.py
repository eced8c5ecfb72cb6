"""Static checks of the dashboard's HTML, CSS and JavaScript. tests/browser runs them in Chromium.

`make lint-js` checks the scripts by themselves. These checks compare them with the page and the
API, and search the files with regular expressions. Lower bounds on the number of matches make
sure that a pattern still finds something.
"""

import re
from pathlib import Path

import pytest

from coordinator.api.routes import ROUTES
from coordinator.dashboard import assets

FILES = {name: asset.body.decode() for name, asset in assets().items()}
SCRIPTS = {name: text for name, text in FILES.items() if name.endswith(".js")}
ALL_SCRIPTS = "".join(SCRIPTS.values())
PAGE, STYLE = FILES["index.html"], FILES["style.css"]
LIGHT_STYLE, DARK_STYLE = re.findall(r":root \{(.*?)\}", STYLE, re.DOTALL)[:2]
"""The two blocks of CSS variables that define the colours."""
DESIGN = (Path(__file__).parents[2] / "docs" / "design" / "scaling.md").read_text()


def plain_paths_in(script: str) -> list[str]:
    """Return the API paths in a script's strings, with "x" for each variable and no query."""
    script = script.replace("${base(namespace)}", "/v1/namespaces/x")
    script = re.sub(r"\$\{(encodeURIComponent\(\w+\)|\w+)\}", "x", script)
    # A path ends at the closing quote, at the query, or at an expression that adds a query.
    return re.findall(r"""["`](/v1/[^"`?$]*)""", script)


def test_requested_paths_are_get_routes() -> None:
    paths = plain_paths_in(SCRIPTS["paths.js"])
    assert len(paths) >= 12
    for path in paths:
        segments = path.split("/")
        assert any(route.method == "GET" and route.matches(segments) for route in ROUTES), path
    # No other script builds an API path, so the check above covers all of them.
    elsewhere = [name for name, text in SCRIPTS.items() if name != "paths.js" and "/v1/" in text]
    assert elsewhere == []


def test_query_parameters_exist() -> None:
    sent = set(re.findall(r"[?&](\w+)=", SCRIPTS["paths.js"]))
    known = {parameter.name for route in ROUTES for parameter in route.parameters}
    assert sent
    assert sent <= known


def test_referenced_element_ids_exist() -> None:
    created = set(re.findall(r'\bid: [`"]([\w-]+)', ALL_SCRIPTS))
    on_page = set(re.findall(r'\bid="([\w-]+)"', PAGE))
    referenced = set(re.findall(r'byId\("([\w-]+)"\)', ALL_SCRIPTS))
    assert len(referenced) > 30
    assert referenced <= on_page | created
    # IDs are also unique, and labels refer to existing ones.
    ids = re.findall(r'\bid="([\w-]+)"', PAGE)
    assert len(ids) == len(set(ids))
    for attribute in ("aria-labelledby", "aria-describedby", "for"):
        for value in re.findall(rf'\b{attribute}="([^"]+)"', PAGE):
            assert set(value.split()) <= on_page | created, value


def test_every_file_is_imported_or_loaded_by_the_page() -> None:
    imported = set(re.findall(r'from "\./([^"]+)"', ALL_SCRIPTS))
    loaded = set(re.findall(r'"assets/([^"]+)"', PAGE))
    assert imported | loaded == set(FILES) - {"index.html"}


def test_no_inline_or_external_resources() -> None:
    assert not re.search(r"<style|\sstyle=|\son\w+=|javascript:", PAGE)
    # The page has one script element, and it has no inline code.
    assert re.findall(r"<script[^>]*>(.*?)</script>", PAGE, re.DOTALL) == [""]
    for text in (PAGE, STYLE):
        assert not re.search(r"https?://|//cdn|@import|url\(", text)


def test_design_page_lists_every_script() -> None:
    assert [name for name in SCRIPTS if f"`{name}`" not in DESIGN] == []


def test_every_colour_has_a_dark_variant() -> None:
    names = set(re.findall(r"--([\w-]+):", LIGHT_STYLE))
    assert names == set(re.findall(r"--([\w-]+):", DARK_STYLE))
    # The styles and the canvas of map.js use only colours that are defined.
    assert set(re.findall(r"var\(--([\w-]+)\)", STYLE)) <= names
    assert set(re.findall(r'\bcssColour\("([\w-]+)"\)', SCRIPTS["map.js"])) <= names


def _luminance(colour: str) -> float:
    """The relative luminance of "#rrggbb", as WCAG defines it."""
    parts = [int(colour[at : at + 2], 16) / 255 for at in (1, 3, 5)]
    linear = [c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


@pytest.mark.parametrize("scheme", [LIGHT_STYLE, DARK_STYLE], ids=["light", "dark"])
@pytest.mark.parametrize(
    ("foreground", "background"),
    [
        ("ink", "paper"),
        ("ink", "ground"),
        ("quiet", "paper"),
        ("quiet", "ground"),
        ("quiet", "wait-ground"),
        ("accent", "paper"),
        ("good", "good-ground"),
        ("bad", "bad-ground"),
        ("lost", "lost-ground"),
    ],
)
def test_text_contrast_is_sufficient(scheme: str, foreground: str, background: str) -> None:
    """The parameters name CSS variables: a colour of text, and a background that it appears on."""
    colours = dict(re.findall(r"--([\w-]+): (#[0-9a-f]{6});", scheme))
    lighter, darker = sorted(
        (_luminance(colours[foreground]), _luminance(colours[background])), reverse=True
    )
    assert (lighter + 0.05) / (darker + 0.05) >= 4.5  # the WCAG AA minimum for normal text
