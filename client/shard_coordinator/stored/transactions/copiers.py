"""Decides for each type whether a transaction shares, copies or refuses its objects.

- It shares the types of `shared_types.py`, those whose objects cannot have any state, and an
  extension's values that hold no objects. Python forbids those to change once they have a hash.
- It copies a type whose *native base* is in `BLANKS` or `SEALED`. That is the nearest base class
  that keeps state which Python code cannot see. Classes on top of it can only add attributes.
- It refuses any other type, because it could neither find nor undo the changes of its objects.
  But it shares each object that has a hash of its value, as an `immutables.Map` has unless it
  holds a list.

The property test in `test_drafts.py` has a generator for each native base.
"""

import datetime as dt
import decimal
import functools
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any, Final, cast

import msgspec

from shard_coordinator.stored.transactions.sealed import SEALED, Sealed
from shard_coordinator.stored.transactions.shapes import (
    Attributes,
    DequeItems,
    Entries,
    Items,
    Members,
    Shape,
    StructAttributes,
    run,
)
from shard_coordinator.stored.transactions.shared_types import constant_base, is_shared

_CACHED_TYPES: Final = 1024
# Py_TPFLAGS_DISALLOW_INSTANTIATION and Py_TPFLAGS_IMMUTABLETYPE, which no `class` statement sets
_NATIVE_FLAGS: Final = 1 << 7 | 1 << 8
_HOLDS_OBJECTS: Final = 1 << 14  # Py_TPFLAGS_HAVE_GC

Blank = Callable[[Any, Any], Any]
"""Gets a native base and a part. Returns a shallow copy of the part, without its attributes."""


def _new(base: Any, part: Any) -> Any:
    return base.__new__(type(part))


def _new_sequence(base: Any, part: Any) -> Any:
    clone = _new(base, part)
    base.__init__(clone, base.__iter__(part))
    return clone


def _new_deque(base: Any, part: Any) -> Any:
    clone = _new(base, part)
    base.__init__(clone, base.__iter__(part), part.maxlen)
    return clone


def _new_dict(base: Any, part: Any) -> Any:
    clone = _new(base, part)
    if base is OrderedDict:
        run(map(base.__setitem__, repeat(clone), base.keys(part), base.values(part)))
    else:
        dict.update(clone, dict.items(part))
    if type(part).__dictoffset__ and vars(part) is part:  # its entries are its attributes
        object.__setattr__(clone, "__dict__", clone)
    return clone


def _new_scalar(base: Any, part: Any) -> Any:
    return base.__new__(type(part), *base.__getnewargs__(part))


def _new_reduced(base: Any, part: Any) -> Any:
    has_fold = base in (dt.datetime, dt.time)  # which only the newer protocols keep
    _, arguments = base.__reduce_ex__(part, 4) if has_fold else base.__reduce__(part)
    return base.__new__(type(part), *arguments)


_STRUCT: Final = msgspec.Struct
_DICT_ENTRIES: Final = Entries(dict)

BLANKS: Final[dict[type, tuple[Blank, Shape | None]]] = {
    object: (_new, None),
    types.SimpleNamespace: (_new, None),
    _STRUCT: (lambda base, part: base.__copy__(part), None),
    dict: (_new_dict, _DICT_ENTRIES),
    defaultdict: (_new_dict, _DICT_ENTRIES),
    OrderedDict: (_new_dict, Entries(OrderedDict)),
    list: (_new_sequence, Items(list)),
    bytearray: (_new_sequence, Items(bytearray)),
    deque: (_new_deque, DequeItems(deque)),
    set: (_new_sequence, Members()),
    # These are constants, so only their subclasses are copied.
    str: (_new_scalar, None),
    int: (_new_scalar, None),
    float: (_new_scalar, None),
    bytes: (_new_scalar, None),
    complex: (_new_scalar, None),
    decimal.Decimal: (_new_reduced, None),
    dt.date: (_new_reduced, None),
    dt.datetime: (_new_reduced, None),
    dt.time: (_new_reduced, None),
    dt.timedelta: (_new_reduced, None),
}
"""For each native base that can be copied, how that is done, and the shape of its own fields."""


@dataclass(slots=True)
class Copier:
    """What a transaction does with the objects of one type."""

    base: Any
    contents: Shape | None = None  # the entries or items that can change
    attributes: Attributes | None = None
    sealed: Sealed | None = None
    refusal: str | None = None
    shapes: list[Shape] = field(init=False)  # of all fields that can change

    def __post_init__(self) -> None:
        self.shapes = [shape for shape in (self.contents, self.attributes) if shape is not None]

    @property
    def is_reference(self) -> bool:
        """See `sealed.py`."""
        return self.sealed is not None and self.sealed.is_reference

    def are_values(self, parts: list[Any]) -> bool:
        """Whether the parts cannot be copied, but promise by their hash never to change."""
        if self.base in BLANKS or not _is_hashed_by_value(type(parts[0])):
            return False
        try:
            run(map(hash, parts))
        except Exception:  # noqa: BLE001 - each library has its own error
            return False
        return True

    def copy(self, parts: list[Any]) -> list[Any]:
        """Return shallow clones of parts that are not sealed."""
        kind = type(parts[0])
        if kind is self.base and self.attributes is None:
            return [*map(kind.copy, parts)]
        blank, _ = BLANKS[self.base]
        clones = [*map(blank, repeat(self.base), parts)]
        if self.attributes is not None:
            self.attributes.copy_to(clones, parts)
        return clones

    def rebuild(self, part: Any, children: list[Any]) -> Any:
        """Return a sealed part like this one, with other children."""
        new = cast("Sealed", self.sealed).rebuild(part, children)
        if self.attributes is not None:
            self.attributes.copy_to([new], [part])
        return new


def _new_copier(kind: Any) -> Copier | None:
    if is_shared(kind):
        return None
    base = _native_base(kind)
    attributes = _attributes_of(kind)
    if (sealed := _sealed_of(kind)) is not None:
        return Copier(base, None, None if sealed.is_reference else attributes, sealed)
    if base not in BLANKS:
        if constant_base(kind) is not None or (attributes is None and _is_native_value(base)):
            return None
        return Copier(base, refusal="its changes could not be found or undone")
    _, contents = BLANKS[base]
    if contents is None and attributes is None:
        return None
    return Copier(base, contents, attributes, refusal=_refusal_of(kind, base))


copier_of: Final[Callable[[Any], Copier | None]] = functools.lru_cache(_CACHED_TYPES)(_new_copier)
"""Gets a type, and returns None if its objects are leaves."""


def _attributes_of(kind: type) -> Attributes | None:
    shape = StructAttributes(kind) if issubclass(kind, _STRUCT) else Attributes(kind)
    return shape if shape.has_dict or shape.slots else None


def _sealed_of(kind: type) -> Sealed | None:
    return next((SEALED[base] for base in kind.__mro__ if base in SEALED), None)


def _native_base(kind: Any) -> Any:
    if issubclass(kind, _STRUCT):
        return _STRUCT
    # A native class that is no larger than `object` has no state, as `Generic` has none.
    larger = (base for base in kind.__mro__ if base.__basicsize__ > object.__basicsize__)
    return next(filter(_is_native, larger), object)


def _is_native(kind: type) -> bool:
    return _has_native_new(kind) or bool(kind.__flags__ & _NATIVE_FLAGS)


def _has_native_new(kind: type) -> bool:
    return isinstance(vars(kind).get("__new__"), types.BuiltinFunctionType)


def _is_hashed_by_value(kind: Any) -> bool:
    return kind.__hash__ not in (None, object.__hash__) and kind.__eq__ is not object.__eq__


def _is_native_value(base: Any) -> bool:
    """Whether it is like `pydantic_core.Url`: hashed by its value, and holding no other objects."""
    if not _is_hashed_by_value(base):
        return False
    is_container = hasattr(base, "__iter__") or hasattr(base, "__getitem__")
    return not (is_container or base.__flags__ & _HOLDS_OBJECTS)


def _refusal_of(kind: Any, base: Any) -> str | None:
    if hasattr(kind, "__del__"):
        return "the copy's `__del__` could close what the original still uses"
    if base is object and kind.__new__ is not object.__new__ and constant_base(kind) is None:
        if any(map(_has_native_new, kind.__mro__[:-1])):
            return "only its own extension module can create it"
        if kind.__eq__ is object.__eq__:
            return "its `__new__` may return existing objects, to which a copy would not be equal"
    return None
