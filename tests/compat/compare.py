"""Compares data and interfaces recorded from a release with the current ones.

The compatibility tests use this to show that an upgrade breaks no stored data and no caller. The
functions list the incompatible differences as text. Additions are compatible, so they are not
listed.
"""

import msgspec

# The JSON Schema keywords that limit a value.
LOWER_BOUNDS = {"minimum", "exclusiveMinimum", "minLength", "minItems"}
UPPER_BOUNDS = {"maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties"}


def lost_or_changed_values(old, new, path=""):
    """List lost or changed values. Maps may gain keys; lists keep their length and order."""
    if old == new:
        return []
    if isinstance(old, dict) and isinstance(new, dict):
        changes = []
        for key in old:
            if key in new:
                changes += lost_or_changed_values(old[key], new[key], f"{path}/{key}")
            else:
                changes.append(f"{path}/{key}: missing")
        return changes
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return lost_or_changed_values(dict(enumerate(old)), dict(enumerate(new)), path)
    return [f"{path}: was {old!r:.200}, is {new!r:.200}"]


def snapshot_tables(parts):
    """Group snapshot rows as "namespace:tag", regardless of how they are split into parts.

    A snapshot of a node's state is a sequence of parts, each an encoded `(tag, body)` pair. A part
    belongs to the latest one tagged "namespace". The last, "end", only counts the parts.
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


def breaking_changes(old, new, path=""):
    """List the changes that break a caller, given descriptions from `describe.py` or OpenAPI.

    `describe.py` turns Python signatures, CLI options, settings and logs into plain data.
    Lists are compared as sets, and a new parameter must be optional.
    """
    if isinstance(old, list) and isinstance(new, list):
        return [f"{path}: lost {item!r}" for item in old if not _has_compatible_item(new, item)]
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return lost_or_changed_values(old, new, path)
    # A type became a union. That is compatible if one of its variants is.
    if "anyOf" in new and "anyOf" not in old:
        shared = {key: value for key, value in new.items() if key != "anyOf"}
        by_variant = [breaking_changes(old, shared | variant, path) for variant in new["anyOf"]]
        return min(by_variant, key=len)
    breaks = [
        f"{path}/{key}: new and required"
        for key, value in new.items()
        if key not in old and isinstance(value, dict) and value.get("required") is True
    ]
    for key, value in old.items():
        if _is_relaxed(key, value, new.get(key)):
            continue
        if key in new:
            breaks += breaking_changes(value, new[key], f"{path}/{key}")
        else:
            breaks.append(f"{path}/{key}: missing")
    return breaks


def _has_compatible_item(new_items, old_item):
    return old_item in new_items or any(not breaking_changes(old_item, new) for new in new_items)


def _is_relaxed(key, old, new):
    """Whether a numeric bound became wider or was removed, or a parameter became optional."""
    if not isinstance(old, bool | int | float):
        return False
    if key in LOWER_BOUNDS:
        return new is None or new <= old
    if key in UPPER_BOUNDS:
        return new is None or new >= old
    return key == "required" and not new
