"""Parses the TOML of settings, token and profile files as editors save it."""

import re
import tomllib
import unicodedata
from typing import Any, Final

from shard_coordinator._support.parsing.values import parse_boolean, parse_duration

_UNQUOTED: Final = re.compile(r"=\s*([\w.]+(?: \w+)?)\s*(?:[#,}]|$)")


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
        if advice := _advise_on_value(line, column):
            return f"{message}; {advice}"
        rest = line[column:]
        if rest.startswith("```"):
            return f"{message}; remove the Markdown code fence"
        if not rest[:1].isascii():
            name = unicodedata.name(rest[0], "non-ASCII character").lower()
            return f"{message}; unexpected {name}"
        if rest[:1].isalpha() or rest.startswith(("~", "/")):
            return f"{message}; put text in double quotes"
    return message


def _advise_on_value(line: str, column: int) -> str | None:
    """Say how to write the value at the column, if it is a boolean or a duration."""
    unquoted = _UNQUOTED.match(line, max(line.rfind("=", 0, column), 0))
    if unquoted is None or column >= unquoted.end(1):
        return None
    value = unquoted[1]
    if (flag := parse_boolean(value)) is not None:
        return f"write {str(flag).lower()} instead of {value}"
    if parse_duration(value) is not None and value[-1].isalpha():
        return f'write the duration in quotes: "{value}"'
    return None
