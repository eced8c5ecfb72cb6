"""How each type of object in a value is copied, read and changed.

A *part* is an object that can change, or that can hold one: a dict, list, set, tuple or record. Its
*fields* are a dict's entries, a set's items or a record's attributes, which have *names*, or else
the items of a sequence. What a field holds is a *child* of the part. Any other object is a *leaf*,
which a copy shares with its original.
"""

import copy
import enum
import functools
import operator
import sys
import types
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

import msgspec

MISSING: Final = object()
"""The child of a field that does not exist."""
SCALARS: Final[frozenset[type]] = frozenset({str, int, float, bool, bytes, type(None)})

_CACHED_TYPES: Final = 1024
_CONSTANTS: Final[tuple[type, ...]] = (
    *SCALARS,
    enum.Enum,
    type,
    types.FunctionType,
    types.BuiltinFunctionType,
    msgspec.UnsetType,
)
# Their objects are no data, and a copy of a lock or an event would no longer reach its waiters.
_SHARED_MODULES: Final = frozenset(
    {"_asyncio", "_thread", "asyncio", "logging", "threading", "zoneinfo"}
)


class Shape:
    """A list, and the base of all other shapes."""

    has_names = False
    is_ordered = True

    def copy(self, parts: list[Any]) -> list[Any]:
        """Return shallow copies of parts of one type."""
        return list(map(list.copy, parts))

    def views(self, parts: list[Any]) -> list[Any]:
        """Return each part's fields as a dict or a sequence, which may be the part itself."""
        return parts

    def fields(self, part: Any) -> Any:
        """Return a new dict or list with the part's fields."""
        [view] = self.views([part])
        return view.copy() if self.has_names else list(view)

    def put(self, part: Any, name: Any, child: Any) -> None:
        """Set one field."""
        part[name] = child

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """Set one field in each of the parts."""
        put = operator.setitem if type(self).put is Shape.put else self.put  # the first is faster
        deque(map(put, parts, names, children), maxlen=0)

    def remove(self, part: Any, name: Any) -> None:
        """Remove one named field."""
        del part[name]

    def splice(self, part: Any, start: int, stop: int, children: list[Any]) -> None:
        """Replace a range of a sequence."""
        part[start:stop] = children


class _Dict(Shape):
    has_names = True

    def copy(self, parts: list[Any]) -> list[Any]:
        return list(map(dict.copy, parts))


class _Container(Shape):
    """Any other sequence, such as a subclass of `list`."""

    def copy(self, parts: list[Any]) -> list[Any]:
        if any(getattr(part, "__dict__", None) for part in parts):  # they may depend on its items
            raise uncopyable(type(parts[0]), "a container that has attributes")
        return list(map(copy.copy, parts))


class _Deque(_Container):
    def splice(self, part: Any, start: int, stop: int, children: list[Any]) -> None:
        items = list(part)
        items[start:stop] = children
        part.clear()
        part.extend(items)


class _Mapping(_Container):
    has_names = True

    def views(self, parts: list[Any]) -> list[Any]:
        return [dict(part.items()) for part in parts]


class _Set(_Container):
    has_names = True
    is_ordered = False

    def views(self, parts: list[Any]) -> list[Any]:
        return list(map(dict.fromkeys, parts))

    def put(self, part: Any, name: Any, child: Any) -> None:  # noqa: ARG002 - it is None
        part.add(name)

    def remove(self, part: Any, name: Any) -> None:
        part.discard(name)


class _Struct(Shape):
    has_names = True
    is_ordered = False

    def copy(self, parts: list[Any]) -> list[Any]:
        return list(map(copy.copy, parts))

    def views(self, parts: list[Any]) -> list[Any]:
        return list(map(msgspec.structs.asdict, parts))

    def put(self, part: Any, name: Any, child: Any) -> None:
        msgspec.structs.force_setattr(part, name, child)


class _Record(Shape):
    """An instance of a class that is written in Python, such as a dataclass or a Pydantic model.

    None of its own code runs. Its validators and properties have already run in the block.
    """

    has_names = True
    is_ordered = False

    def __init__(self, kind: Any) -> None:
        self._kind: Final = kind
        self._has_dict: Final = kind.__dictoffset__ != 0
        self._slots: Final = {
            name: member
            for base in kind.__mro__
            for name, member in vars(base).items()
            if type(member) is types.MemberDescriptorType and name != "__dict__"
        }

    def copy(self, parts: list[Any]) -> list[Any]:
        clones = [self._kind.__new__(self._kind) for _ in parts]
        for clone, fields in zip(clones, self.views(parts), strict=True):
            for name, child in fields.items():
                self.put(clone, name, child)
        return clones

    def views(self, parts: list[Any]) -> list[Any]:
        views: list[dict[str, Any]] = [
            vars(part).copy() if self._has_dict else {} for part in parts
        ]
        for name, slot in self._slots.items():
            for view, part in zip(views, parts, strict=True):
                try:  # noqa: SIM105 - `suppress` would take most of the time
                    view[name] = slot.__get__(part)
                except AttributeError:
                    pass
        return views

    def put(self, part: Any, name: Any, child: Any) -> None:
        if name in self._slots:
            self._slots[name].__set__(part, child)
        else:
            vars(part)[name] = child

    def remove(self, part: Any, name: Any) -> None:
        if name in self._slots:
            self._slots[name].__delete__(part)
        else:
            del vars(part)[name]


class _Opaque(Shape):
    """An object whose state Python cannot see, such as a NumPy array."""

    def copy(self, parts: list[Any]) -> list[Any]:
        raise uncopyable(type(parts[0]), "whose changes it cannot find or undo")

    def views(self, parts: list[Any]) -> list[Any]:
        return [()] * len(parts)


TUPLE: Final = Shape()
"""A tuple cannot be filled later, so it is made from its children."""
_OPAQUE: Final = _Opaque()
_EXACT: Final = {dict: _Dict(), list: Shape()}
_BY_BASE: Final = {
    dict: _Mapping(),
    list: _Container(),
    bytearray: _Container(),
    deque: _Deque(),
    set: _Set(),
    tuple: TUPLE,
    msgspec.Struct: _Struct(),
}


def shape_of(kind: Any) -> Shape | None:
    """Return the shape of a type's objects, or None if they are leaves."""
    return _EXACT.get(kind) or _shape_of_other(kind)


@functools.lru_cache(maxsize=_CACHED_TYPES)
def _shape_of_other(kind: Any) -> Shape | None:
    module = kind.__module__.partition(".")[0]
    if kind is object or issubclass(kind, _CONSTANTS) or module in _SHARED_MODULES:
        return None
    for base, shape in _BY_BASE.items():
        if issubclass(kind, base):
            return shape
    is_record = kind.__new__ in (object.__new__, types.SimpleNamespace.__new__)
    # A date or a path never changes, but a program's own class may be hashed by an ID field.
    if _is_hashed_by_value(kind) and (module in sys.stdlib_module_names or not is_record):
        return None
    # The copy's `__del__` could close what the original still uses.
    return _Record(kind) if is_record and not hasattr(kind, "__del__") else _OPAQUE


def _is_hashed_by_value(kind: Any) -> bool:
    return kind.__hash__ not in (None, object.__hash__)


def tuple_like(model: Any, items: list[Any]) -> Any:
    """Return a tuple of the model's type with these items: the model itself, if it has them."""
    return model if all(map(operator.is_, model, items)) else tuple.__new__(type(model), items)


def require_constant(names: list[Any]) -> None:
    """Raise TypeError for a dict's key or a set's item that a copy could not share."""
    for kind in set(map(type, set(names))) - SCALARS:
        if shape_of(kind) is not None and not _is_hashed_by_value(kind):
            raise uncopyable(kind, "which is in a set, or is the key of a dict")


def uncopyable(kind: type, reason: str) -> TypeError:
    """Return the error for a value that a transaction refuses."""
    return TypeError(
        f"a transaction cannot copy a {kind.__module__}.{kind.__qualname__}, {reason}; keep it in"
        " a key of its own, or use an `asyncio.Lock` in place of the transaction"
    )
