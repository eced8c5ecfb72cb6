"""Loads the dashboard's static files from the package. See docs/design/scaling.md."""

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
