"""Loads the dashboard's static files from the package. See docs/design/scaling.md.

- Every view is drawn from a *reading*: a response with its subject and its time. Data is dimmed
  once it is 10 s old, or its node has no leader.
- The page only reads, and keeps its token in memory. Names are rendered as text, and the Content
  Security Policy (CSP) forbids parsing strings as markup.
- CORS and the CSP allow only the nodes' `advertised_url` values, so at any other URL the page uses
  one node. A CSP cannot name IPv6 addresses.
- Colour is backed by patterns or words, and the chart and map work by keyboard. `make browser`
  checks the page in Chromium with axe-core.
"""

from dataclasses import dataclass
from functools import cache
from hashlib import blake2s
from importlib.resources import files
from typing import Final

PAGE: Final = "index.html"
_MEDIA_TYPES: Final = {
    "html": "text/html",
    "css": "text/css",
    "js": "text/javascript",
    "svg": "image/svg+xml",
}


@dataclass(frozen=True, slots=True)
class Asset:
    """A static file with its content type."""

    body: bytes
    media: str
    etag: str
    """A hash of the body, for conditional requests."""


@cache
def assets() -> dict[str, Asset]:
    """Return all static files by name."""
    return {
        file.name: _build_asset(file.read_bytes(), file.name.rpartition(".")[2])
        for file in files(__name__).joinpath("assets").iterdir()
        if file.name.rpartition(".")[2] in _MEDIA_TYPES
    }


def _build_asset(body: bytes, extension: str) -> Asset:
    etag = f'"{blake2s(body, digest_size=8).hexdigest()}"'
    return Asset(body, f"{_MEDIA_TYPES[extension]}; charset=utf-8", etag)
