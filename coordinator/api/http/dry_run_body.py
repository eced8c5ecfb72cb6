"""Finds a request for a dry run in the body of a route that takes no body.

Such a route cannot reject every body, because clients send `{}` or a `reason`. But if it ignored
`{"dry_run": true}`, it would apply an action that the caller only wanted to preview. The
`Content-Type` is not consulted: `curl -d` labels JSON as a form.
"""

import contextlib
import json  # noqa: TID251 - orjson and msgspec cannot report duplicate keys
import re
from typing import Any, Final

import msgpack

_NAME: Final = re.compile(r"(?:--|is_?)?dry(?:[-_ +]|%2d|%5f|%20)?run", re.IGNORECASE)
_TEXT_FIELD: Final = re.compile(
    rf"""
    (?:^|[{{\[,&;?<]|name=) [ \t"'\\]*    # the start of a field
    {_NAME.pattern} [ \t"'\\\]]*
    (?:[:=>\r\n]+ [\s"'\\]* (?P<value>\w*) | [&,}}] | $)
    """,
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)
"""The field in a form, in YAML or XML, or in JSON whose quotes a shell has changed."""
_OFF: Final = frozenset({"", "false", "0", "no", "off", "none", "null"})


def asks_for_dry_run(payload: bytes) -> bool:
    """Return whether the body has a field like `dry_run`, at any depth, that is not turned off."""
    if b"dry" not in payload.replace(b"\0", b"").lower():  # UTF-16 has zeros between letters
        return False
    text = payload.decode(json.detect_encoding(payload), errors="replace")
    fields = _structured_fields(payload, text)
    if fields is None:
        return any(_is_on(match["value"] or True) for match in _TEXT_FIELD.finditer(text))
    return any(_NAME.fullmatch(str(name)) and _is_on(value) for name, value in fields)


def _structured_fields(payload: bytes, text: str) -> list[tuple[Any, Any]] | None:
    """Return the fields of all objects in a JSON or msgpack body, or None if it has none."""
    fields: list[tuple[Any, Any]] = []
    with contextlib.suppress(ValueError, RecursionError):
        json.loads(text, object_pairs_hook=fields.extend)
        return fields or None
    with contextlib.suppress(ValueError):
        msgpack.unpackb(payload, object_pairs_hook=fields.extend)
        return fields or None
    return None


def _is_on(value: object) -> bool:
    return value.lower() not in _OFF if isinstance(value, str) else bool(value)
