"""Formats a JSON fixture with one line per name or route."""

import json


def _is_split(path):
    match path:
        case ["formats.json", _]:
            return False
        case ["openapi.json", "paths" | "components", _]:
            return True  # by method, or by schema
        case _:
            return len(path) <= 2


def format_json(value, path):
    """`path` is the file's name, followed by the keys that lead to the value."""
    if not value or not isinstance(value, dict | list) or not _is_split(path):
        return json.dumps(value, sort_keys=True)
    indent = " " * (len(path) - 1)
    if isinstance(value, list):
        lines = [f"{indent} {json.dumps(item, sort_keys=True)}" for item in value]
        return "[\n" + ",\n".join(lines) + f"\n{indent}]"
    lines = [
        f"{indent} {json.dumps(key)}: {format_json(item, [*path, key])}"
        for key, item in sorted(value.items())
    ]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
