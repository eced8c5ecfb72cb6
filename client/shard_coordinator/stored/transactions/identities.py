"""Finds the objects that keep their identity in a copy, although their class is one to copy.

A program compares a sentinel with `is`, so a clone of it would be another value. These objects are
therefore shared:

- one without attributes, whose class declares none either;
- a frozen record that holds only constants;
- one that is compared by identity and holds only constants, if its `__reduce__` returns a name;
- one that is compared by identity and holds only texts, such as its label, if its class or the
  module of its class has an upper-case name for it. `STOCK = Stock(10)` has such a name too.

Python lets a program change even these, so `Clones` watches their attributes. That cannot hide a
change from other code, or tell who has made it. An object is therefore copied if in doubt.
"""

import annotationlib
import contextlib
import functools
import inspect
import sys
from collections.abc import Callable
from itertools import compress, repeat
from typing import Any, Final

from shard_coordinator.stored.transactions.readings import by_copier
from shard_coordinator.stored.transactions.shapes import Attributes, flatten
from shard_coordinator.stored.transactions.shared_types import SCALARS, constant_base

_CACHED_TYPES: Final = 1024
_DEPTH_MAX: Final = 4  # a frozen record with deeper contents is copied
_ASSIGNED_FIELDS: Final = "__pydantic_fields_set__"  # a set, which a frozen model never changes
_CONTAINERS: Final = frozenset({list, dict})

_Finder = Callable[[Attributes, list[Any]], list[Any]]


def keeping_identity(shape: Attributes, parts: list[Any], *, is_root: bool) -> list[Any]:
    """Return those of the records, which are all of one type, that a copy shares."""
    kind: Any = type(parts[0])
    if not (finders := _finders_of(kind)):
        return []
    if is_root and _without_dict_entries not in finders:
        # A whole value is there to be changed, even if it is still empty.
        return _without_attributes(shape, _named_constants(shape, parts))
    if len(finders) == 1:
        return finders[0](shape, parts)
    found = {id(part): part for find in finders for part in find(shape, parts)}
    return [*found.values()]


@functools.lru_cache(maxsize=_CACHED_TYPES)
def _finders_of(kind: Any) -> tuple[_Finder, ...]:
    if (base := constant_base(kind)) is not None:
        adds_slots = Attributes(kind).slots.keys() != Attributes(base).slots.keys()
        return () if adds_slots else (_without_dict_entries,)
    if _is_frozen(kind):
        return (_holding_constants,)
    finders: list[_Finder] = []
    if not any(map(_declares_attributes, kind.__mro__[:-1])):
        finders.append(_without_attributes)
    if kind.__eq__ is object.__eq__:
        finders.append(_named_constants)
    return tuple(finders)


def _is_frozen(kind: Any) -> bool:
    if (options := vars(kind).get("__dataclass_params__")) is not None:
        return bool(options.frozen)
    if (options := getattr(kind, "__struct_config__", None)) is not None:
        return bool(options.frozen)
    return hasattr(kind, "__pydantic_fields__") and bool(kind.model_config.get("frozen"))


def _declares_attributes(kind: type) -> bool:
    """Whether the class shows that an empty object is meant to get attributes later."""
    members = vars(kind)
    if any(map(members.get, ("__static_attributes__", "__slots__", "__setattr__"))):
        return True
    if "__init__" in members and _takes_arguments(members["__init__"]):
        return True
    annotated = annotationlib.get_annotations(kind, format=annotationlib.Format.STRING)
    defaults = [name for name, member in members.items() if type(member) in SCALARS]
    return any(not name.startswith("_") for name in (*annotated, *defaults))


def _takes_arguments(method: Any) -> bool:
    if not inspect.isfunction(method):
        return True
    code = method.__code__
    takes_keywords = code.co_kwonlyargcount or code.co_flags & inspect.CO_VARKEYWORDS
    return code.co_argcount > 1 or bool(takes_keywords)


def _without_dict_entries(shape: Attributes, parts: list[Any]) -> list[Any]:
    if not (shape.has_dict and any(map(vars, parts))):
        return parts
    return [part for part in parts if not vars(part)]


def _without_attributes(shape: Attributes, parts: list[Any]) -> list[Any]:
    return [part for part in parts if not shape.fields(part)]


def _named_constants(shape: Attributes, parts: list[Any]) -> list[Any]:
    kind: Any = type(parts[0])
    named = [one for one in _with_upper_case_name(kind, parts) if _holds_only_texts(shape, one)]
    if kind.__reduce__ is not object.__reduce__:
        named += filter(_is_pickled_by_name, parts)
    return _holding_constants(shape, named) if named else []


def _with_upper_case_name(kind: type, parts: list[Any]) -> list[Any]:
    part_ids, found = set(map(id, parts)), []
    for owner in (kind, sys.modules.get(kind.__module__, kind)):
        members = vars(owner).copy()
        if not part_ids.isdisjoint(map(id, members.values())):
            found += [
                one for name, one in members.items() if name.isupper() and id(one) in part_ids
            ]
    return found


def _holds_only_texts(shape: Attributes, part: Any) -> bool:
    return all(type(child) is str for child in shape.children([part]))


def _is_pickled_by_name(part: Any) -> bool:
    with contextlib.suppress(Exception):  # user code, which may refuse to be pickled
        return isinstance(part.__reduce__(), str)
    return False


def _holding_constants(shape: Attributes, parts: list[Any]) -> list[Any]:
    """Records of one class mostly have the same answer, so they are first tried all at once."""
    if _are_constant(_contents(shape, parts), _DEPTH_MAX):
        return parts
    sizes, _, children = shape.read(parts)
    owners = flatten(map(repeat, map(id, parts), sizes))
    changeable = set(compress(owners, map(_CONTAINERS.__contains__, map(type, children))))
    undecided = (part for part in parts if id(part) not in changeable)
    return [part for part in undecided if _are_constant(_contents(shape, [part]), _DEPTH_MAX)]


def _contents(shape: Attributes, parts: list[Any]) -> list[Any]:
    if _ASSIGNED_FIELDS not in shape.slots:
        return shape.children(parts)
    _, names, children = shape.read(parts)
    return [*compress(children, map(_ASSIGNED_FIELDS.__ne__, names))]


def _are_constant(objects: list[Any], depth_left: int) -> bool:
    for copier, parts in by_copier(objects):
        if depth_left == 0:
            return False
        if copier.sealed is not None and copier.attributes is None:
            children = [*flatten(map(copier.sealed.children, parts))]
        elif copier.attributes is not None and _is_frozen(type(parts[0])):
            children = _contents(copier.attributes, parts)
        else:
            return False
        if not _are_constant(children, depth_left - 1):
            return False
    return True
