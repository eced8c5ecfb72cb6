"""Compares data and interfaces recorded from a release with the current ones.

`data_changes` and `interface_breaks` list the incompatible differences as text. Additions are
compatible, so they are not listed.
"""

import msgspec

LOWER_BOUNDS = {"minimum", "exclusiveMinimum", "minLength", "minItems"}
UPPER_BOUNDS = {"maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties"}


def data_changes(old, new, path=""):
    """List lost or changed values. Maps may gain keys; lists keep their length and order."""
    if old == new:
        return []
    if isinstance(old, dict) and isinstance(new, dict):
        return [f"{path}/{key}: missing" for key in old if key not in new] + [
            change
            for key in old
            if key in new
            for change in data_changes(old[key], new[key], f"{path}/{key}")
        ]
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return data_changes(dict(enumerate(old)), dict(enumerate(new)), path)
    return [f"{path}: was {old!r:.200}, is {new!r:.200}"]


def snapshot_tables(parts):
    """Group snapshot rows as "namespace:tag", regardless of how they are split into parts.

    A part is an encoded `(tag, body)` pair. It belongs to the latest part tagged "namespace".
    """
    tables, namespace = {}, ""
    for tag, body in map(msgspec.msgpack.decode, parts):
        if tag == "namespace":
            namespace = body["info"]["name"]
        if tag != "end":
            rows = body if isinstance(body, list) else [body]
            # Positional rows become maps so that they may gain columns at the end.
            tables.setdefault(f"{namespace}:{tag}", []).extend(
                dict(enumerate(row)) if isinstance(row, list) else row for row in rows
            )
    return tables


def interface_breaks(old, new, path=""):
    """List the changes that break a caller, given descriptions from `describe.py` or OpenAPI.

    Lists are compared as sets, and a new parameter must be optional.
    """
    if isinstance(old, list) and isinstance(new, list):
        return [
            f"{path}: lost {item!r}"
            for item in old
            # An item is lost if every new item is an incompatible version of it.
            if item not in new and all(interface_breaks(item, other) for other in new)
        ]
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return data_changes(old, new, path)
    # A type became a union. That is compatible if one of its variants is.
    if "anyOf" in new and "anyOf" not in old:
        shared = {key: value for key, value in new.items() if key != "anyOf"}
        return min(
            (interface_breaks(old, shared | variant, path) for variant in new["anyOf"]), key=len
        )
    breaks = [
        f"{path}/{key}: new and required"
        for key, value in new.items()
        if key not in old and isinstance(value, dict) and value.get("required") is True
    ]
    for key, value in old.items():
        if _is_relaxed(key, value, new.get(key)):
            continue
        if key in new:
            breaks += interface_breaks(value, new[key], f"{path}/{key}")
        else:
            breaks.append(f"{path}/{key}: missing")
    return breaks


def _is_relaxed(key, old, new):
    """Whether a numeric bound became wider or was removed, or a parameter became optional."""
    if not isinstance(old, int | float):
        return False
    if key in LOWER_BOUNDS:
        return new is None or new <= old
    if key in UPPER_BOUNDS:
        return new is None or new >= old
    return key == "required" and not new
