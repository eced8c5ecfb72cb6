"""Parses the TOML of settings, token and profile files as editors save it."""

import re
import tomllib
import unicodedata
from typing import Any


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML with any line endings. Raises ValueError."""
    text = re.sub(r"\r\n?", "\n", text)
    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # includes huge numbers and deep nesting
        raise ValueError(f"is not TOML: {_describe_syntax_error(text, str(error))}") from None


def _describe_syntax_error(text: str, message: str) -> str:
    """Name the cause and position, without keys from the file: they may be misplaced secrets."""
    message = re.sub(r""" \(['"].*['"],?\)|(?<=key) ['"].*['"]""", "", message)
    if position := re.search(r"\(at line (\d+), column (\d+)\)$", message):
        line, column = text.split("\n")[int(position[1]) - 1], int(position[2]) - 1
        rest = line[column:]
        if rest.startswith("```"):
            return f"{message}; remove the Markdown code fence"
        if not rest[:1].isascii():
            name = unicodedata.name(rest[0], "non-ASCII character").lower()
            return f"{message}; unexpected {name}"
        if rest[:1].isalpha() or rest.startswith(("~", "/")):
            return f"{message}; put text in double quotes"
    return message
