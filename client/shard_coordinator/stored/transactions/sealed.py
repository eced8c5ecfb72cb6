"""Parts whose children are fixed when they are made, such as tuples and bound methods.

Such a *sealed* part has no changes to write back. But it can hold a part that has, so a copy needs
a new one that holds the clone, and the shared value needs a new one that holds the original.

A *reference* is a sealed part that points to objects without owning them. A method of a record in
the value must run on the record's clone. A method of a service, such as the program's mailer, is no
data, and is shared like a function. A record that is compared by value is never such a service.
"""

import builtins
import contextlib
import functools
import gc
import types
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.transactions.shapes import MISSING, flatten


class UncopyableError(Exception):
    """An object that a transaction refuses, and the reason."""


class Sealed(NamedTuple):
    """How one type of sealed part is taken apart, and made again with other children."""

    children: Callable[[Any], Iterable[Any]]
    rebuild: Callable[[Any, list[Any]], Any]
    is_reference: bool = False
    has_keys: bool = False  # it hashes some of its children

    def owned(self, part: Any) -> Iterable[Any]:
        """Return the children that are in the value because this part is."""
        if not self.is_reference:
            return self.children(part)
        if type(part) is types.MethodType and _is_compared_by_value(type(part.__self__)):
            return [part.__self__]
        return ()


def _is_compared_by_value(kind: Any) -> bool:
    return kind.__eq__ is not object.__eq__ or kind.__hash__ is not object.__hash__


def _collection(base: Any) -> Sealed:
    def rebuild(part: Any, items: list[Any]) -> Any:
        return base.__new__(type(part), items)

    return Sealed(base.__iter__, rebuild, has_keys=base is frozenset)


def _frozen_mapping(base: Any) -> Sealed:
    """Its children are its keys and values in turn."""

    def rebuild(part: Any, children: list[Any]) -> Any:
        return base.__new__(type(part), zip(children[::2], children[1::2], strict=True))

    return Sealed(lambda part: flatten(base.items(part)), rebuild, has_keys=True)


def _owner(method: Any) -> list[Any]:
    return [method.__self__]


def _bind_builtin(method: Any, children: list[Any]) -> Any:
    """Bind the same built-in method, although a subclass may override its name."""
    for base in type(method.__self__).__mro__:
        unbound = vars(base).get(method.__name__)
        is_builtin = isinstance(unbound, types.MethodDescriptorType | types.WrapperDescriptorType)
        if unbound is not None and is_builtin and unbound.__get__(method.__self__) == method:
            return unbound.__get__(children[0])
    raise UncopyableError(method, "it is bound to a part of the value")


def _cell_content(cell: types.CellType) -> Any:
    with contextlib.suppress(ValueError):
        return cell.cell_contents
    return MISSING


def _captured(function: Any) -> list[Any]:
    cells, keywords = function.__closure__ or (), function.__kwdefaults__ or {}
    return [*map(_cell_content, cells), *(function.__defaults__ or ()), *keywords.values()]


def _rebuild_function(function: Any, children: list[Any]) -> Any:
    """A variable that keeps its object stays shared with the scope that has defined it."""
    rest = iter(children)
    cells = tuple(
        cell if child is _cell_content(cell) else types.CellType(child)
        for cell, child in zip(function.__closure__ or (), rest, strict=False)
    )
    defaults = tuple(next(rest) for _ in function.__defaults__ or ())
    keywords = dict(zip(function.__kwdefaults__ or (), rest, strict=True))
    new = types.FunctionType(function.__code__, function.__globals__, None, defaults, cells)
    new.__kwdefaults__, new.__name__ = keywords, function.__name__
    vars(new).update(vars(function))
    return new


def _rebuild_partial(partial: Any, children: list[Any]) -> Any:
    positional_count = 1 + len(partial.args)
    keywords = dict(zip(partial.keywords, children[positional_count:], strict=True))
    return functools.partial(children[0], *children[1:positional_count], **keywords)


def _rebuild_weak(reference: Any, children: list[Any]) -> Any:
    if reference.__callback__ is not None or type(reference) is not weakref.ref:
        raise UncopyableError(reference, "it has a callback, and points to a part of the value")
    return weakref.ref(children[0])


SEALED: Final[dict[type, Sealed]] = {
    tuple: _collection(tuple),
    frozenset: _collection(frozenset),
    # Only the garbage collector tells which mapping a proxy shows. The value may hold that too.
    types.MappingProxyType: Sealed(gc.get_referents, lambda _, one: types.MappingProxyType(*one)),
    slice: Sealed(lambda part: (part.start, part.stop, part.step), lambda _, ends: slice(*ends)),
    types.MethodType: Sealed(
        lambda method: (method.__func__, method.__self__),
        lambda _, children: types.MethodType(*children),
        is_reference=True,
    ),
    types.BuiltinMethodType: Sealed(_owner, _bind_builtin, is_reference=True),
    types.MethodWrapperType: Sealed(_owner, _bind_builtin, is_reference=True),
    types.FunctionType: Sealed(_captured, _rebuild_function, is_reference=True),
    functools.partial: Sealed(
        lambda partial: (partial.func, *partial.args, *partial.keywords.values()),
        _rebuild_partial,
        is_reference=True,
    ),
    type(functools.cache(len)): Sealed(
        lambda cached: [cached.__wrapped__],
        lambda cached, one: functools.lru_cache(**cached.cache_parameters())(*one),
        is_reference=True,
    ),
    weakref.ref: Sealed(
        lambda reference: [weakref.ref.__call__(reference)], _rebuild_weak, is_reference=True
    ),
}
if (_frozendict := getattr(builtins, "frozendict", None)) is not None:  # since Python 3.15
    SEALED[_frozendict] = _frozen_mapping(_frozendict)
