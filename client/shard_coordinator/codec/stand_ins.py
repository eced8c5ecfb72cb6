"""Replaces the parts of a value that msgspec or Pydantic would save wrongly without telling us.

Both read a dict's subclass through its base, and so miss the order of an `OrderedDict`. msgspec
also takes a Pydantic dataclass for an ordinary one, and so writes its excluded fields. Neither has
a hook for these parts. Each therefore gets a *stand-in*, in a copy of the parts that enclose it.

Few values have such a part, so the search must be cheap. It reads all parts of one class and place
together, by loops that run in C, and goes only as deep as `outlines.py` says.
"""

import math
import operator
from collections import OrderedDict, deque
from itertools import chain, compress, repeat
from typing import Any, Final

import msgspec

from shard_coordinator.codec import pydantic_dumps
from shard_coordinator.codec.outlines import Outline, outline_of, saved_attributes
from shard_coordinator.codec.plain_values import JSON_SCALARS, in_own_order, is_plain

_flatten: Final = chain.from_iterable

_Seen = dict[tuple[type, bool], dict[int, Any]]
"""The parts that were searched, by their class, by whether Pydantic saves them, and by `id`."""


def with_stand_ins(value: Any, levels: float = math.inf, *, in_pydantic: bool = False) -> Any:
    """Return what to give to msgspec, or to Pydantic. Usually that is the value itself."""
    kind: Any = type(value)
    if not levels or (outline := outline_of(kind)) is None:
        return value
    if outline.is_record and not outline.custom_fields:  # a shortcut for small values
        for name, below in outline.fields:
            part = getattr(value, name, None)
            if _needs_stand_in(part, below, in_pydantic=in_pydantic or outline.is_model):
                break
        else:
            return value
    elif not _needs_stand_in(value, levels, in_pydantic=in_pydantic):
        return value
    return _replaced(value, levels, set(), in_pydantic=in_pydantic)


def _needs_stand_in(part: Any, levels: float, *, in_pydantic: bool) -> bool:
    if type(part) is dict:
        if levels <= 1 or (levels == math.inf and is_plain(part)):
            return False
        return _search(list(part.values()), levels - 1, {}, in_pydantic=in_pydantic)
    if type(part) is list:
        return _search(part.copy(), levels - 1, {}, in_pydantic=in_pydantic)
    return _search([part], levels, {}, in_pydantic=in_pydantic)


def _search(parts: list[Any], levels: float, seen: _Seen, *, in_pydantic: bool) -> bool:
    """Return whether one of these parts needs a stand-in, or has a part that does."""
    kinds = set(map(type, parts))
    for kind in kinds:
        if kind in JSON_SCALARS or (outline := outline_of(kind)) is None:
            continue
        if outline.has_own_order or (outline.custom_fields and not in_pydantic):
            return True
        if not outline.fields and (outline.is_record or levels <= 1):
            continue
        group = parts
        if len(kinds) > 1:
            group = list(compress(parts, map(operator.is_, map(type, parts), repeat(kind))))
        if levels == math.inf:
            if kind in (dict, list) and is_plain(group):  # orjson is faster than this search
                continue
            group = _unseen(group, (kind, in_pydantic), seen)
        for column, below in _columns(group, outline, levels):
            if _search(column, below, seen, in_pydantic=in_pydantic or outline.is_model):
                return True
    return False


def _unseen(group: list[Any], key: tuple[type, bool], seen: _Seen) -> list[Any]:
    """End a cycle. A class that occurs in only one place needs no record of its objects."""
    if key not in seen:
        seen[key] = {}
        return group
    by_id = dict(zip(map(id, group), group, strict=True))
    new = list(map(by_id.get, by_id.keys() - seen[key].keys()))
    seen[key] |= by_id
    return new


def _columns(group: list[Any], outline: Outline, levels: float) -> list[tuple[list[Any], float]]:
    if outline.is_record:
        return [
            (list(map(getattr, group, repeat(name), repeat(None))), below)
            for name, below in outline.fields
        ]
    return [(list(_flatten(map(outline.values, group) if outline.values else group)), levels - 1)]


def _replaced(part: Any, levels: float, enclosing: set[int], *, in_pydantic: bool) -> Any:
    """Return the part itself if nothing in it needs a stand-in."""
    kind: Any = type(part)
    if levels <= 0 or (outline := outline_of(kind)) is None or id(part) in enclosing:
        return part
    enclosing.add(id(part))
    if outline.is_record:
        stand_in = _replaced_record(part, outline, enclosing, in_pydantic=in_pydantic)
    else:
        replace = _replaced_mapping if outline.values else _replaced_sequence
        stand_in = replace(part, levels - 1, enclosing, in_pydantic=in_pydantic)
    enclosing.remove(id(part))
    return stand_in


def _replaced_mapping(part: Any, below: float, enclosing: set[int], *, in_pydantic: bool) -> Any:
    entries = in_own_order(part) if isinstance(part, dict) else dict(part)
    values = list(entries.values())
    new = _replaced_sequence(values, below, enclosing, in_pydantic=in_pydantic)
    is_reordered = isinstance(part, dict) and list(entries) != list(dict.keys(part))
    if new is values and not is_reordered:
        return part
    kind = OrderedDict if in_pydantic and isinstance(part, OrderedDict) else dict
    return kind(zip(entries, new, strict=True))


def _replaced_sequence(part: Any, below: float, enclosing: set[int], *, in_pydantic: bool) -> Any:
    items = list(part)
    if not (below and _search(items, below, {}, in_pydantic=in_pydantic)):
        return part
    new = [_replaced(item, below, enclosing, in_pydantic=in_pydantic) for item in items]
    if all(map(operator.is_, new, items)):
        return part
    if isinstance(part, tuple):  # Pydantic checks the class of what it saves
        return tuple.__new__(type(part), new)
    return deque(new) if isinstance(part, deque) else new


def _replaced_record(
    record: Any, outline: Outline, enclosing: set[int], *, in_pydantic: bool
) -> Any:
    changes = {}
    for name, levels in outline.fields:
        part = getattr(record, name, None)
        for_pydantic = in_pydantic or outline.is_model or name in outline.custom_fields
        if (stand_in := _replaced(part, levels, enclosing, in_pydantic=for_pydantic)) is not part:
            changes[name] = stand_in
    if changes:
        record = _copy_with(record, changes)
    if in_pydantic or not outline.custom_fields:
        return record
    return _with_custom_fields(record, outline.custom_fields)


def _with_custom_fields(record: Any, custom_fields: frozenset[str]) -> Any:
    """Return Pydantic's form of the custom fields, and the others as they are."""
    names = saved_attributes(type(record)) or []
    if len(names) == len(custom_fields):
        return pydantic_dumps.dump(record)
    custom = pydantic_dumps.dump(record, custom_fields)
    unset = msgspec.UNSET
    parts = {
        name: custom.get(name, unset) if name in custom_fields else getattr(record, name, unset)
        for name in names
    }
    return {name: part for name, part in parts.items() if part is not unset}


def _copy_with(record: Any, changes: dict[str, Any]) -> Any:
    """Run none of the class's code, which could validate the changes, or return the original."""
    if isinstance(record, msgspec.Struct):
        copy = msgspec.Struct.__copy__(record)  # type: ignore[attr-defined]
    else:
        copy, state = object.__new__(type(record)), object.__getstate__(record)
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        if attributes:
            vars(copy).update(attributes)
        changes = slots | changes
    for name, part in changes.items():
        object.__setattr__(copy, name, part)
    return copy
