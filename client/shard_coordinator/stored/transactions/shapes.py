"""How the fields of each kind of part are read and written.

A *part* is an object that can change, or that can hold one: a dict, list, set, tuple or record. Its
*fields* are a dict's entries, a set's items or a record's attributes, which have *names*, or else
the items of a sequence. What a field holds is a *child* of the part. Any other object is a *leaf*,
which a copy shares with its original.

A shape uses only the methods of the built-in base class. The program's own code, such as a
validator or a `__setitem__` that evicts, has run in the block, and must not run a second time.

Checks and writes are returned as *lazy* iterators over built-in functions, which do their work when
they are consumed. `edits.make_all` says why.
"""

import functools
import types
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator
from itertools import chain, repeat, starmap
from operator import call, eq, iadd, is_, le, setitem
from typing import Any, Final

import msgspec

MISSING: Final = object()
"""The child of a field that does not exist."""

Lazy = Iterator[Any]
Columns = tuple[list[int], list[Any], list[Any]]
"""The number of fields of each part, and then the names and the children of all fields."""

flatten: Final = chain.from_iterable


def run(steps: Iterable[Any]) -> None:
    """Consume a lazy iterator."""
    deque(steps, maxlen=0)


def _joined(columns: Iterable[Iterable[Any]]) -> list[Any]:
    """`+=` reads a list, a dict or its values without an iterator, which is faster."""
    return functools.reduce(iadd, columns, [])


def _calls(*calls: tuple[Any, ...]) -> Lazy:
    """Each tuple has a function and its arguments."""
    return starmap(call, calls)


def _returns(expected: Any, *function_and_arguments: Any) -> Lazy:
    return map(is_, starmap(call, [function_and_arguments]), [expected])


class Shape:
    """One kind of fields. A subclass of `dict` has two: its entries and its attributes."""

    is_ordered = True
    has_keys = False
    """Whether the names are the program's own objects, which can be parts too."""

    def read(self, parts: list[Any]) -> Columns:
        """Return the fields of parts of one type."""
        raise NotImplementedError

    def children(self, parts: list[Any]) -> list[Any]:
        """Return only the last column of `read`."""
        return self.read(parts)[2]

    def fields(self, part: Any) -> Any:
        """Return a new dict or list with the part's fields."""
        raise NotImplementedError

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """Replace one child in each of the parts. In a sequence, a name is an index."""
        raise NotImplementedError

    def refill(self, part: Any, names: list[Any], children: list[Any]) -> None:
        """Replace all fields of a part that `has_keys`, and so hash their names again."""
        raise NotImplementedError


class Items(Shape):
    """The items of a list or a bytearray."""

    def __init__(self, base: Any) -> None:
        self._base: Final = base

    def read(self, parts: list[Any]) -> Columns:
        """See `Shape`."""
        is_exact = type(parts[0]) is self._base  # the built-in functions are then faster
        sizes = [*map(len if is_exact else self._base.__len__, parts)]
        return sizes, [], _joined(parts if is_exact else map(self._base.__iter__, parts))

    def fields(self, part: Any) -> list[Any]:
        """See `Shape`."""
        return [*self._items(part)]

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """See `Shape`."""
        run(map(self._base.__setitem__, parts, names, children))

    def _items(self, part: Any) -> Lazy:
        return flatten(map(self._base.__iter__, [part]))

    def can_splice(self, part: Any, items: list[Any]) -> Lazy:
        """Check that the part still has these items. Further ones at its end do no harm."""
        is_long_enough = map(le, [len(items)], map(self._base.__len__, [part]))
        return chain(is_long_enough, map(is_, self._items(part), items))

    def splice(self, part: Any, span: slice, children: list[Any]) -> Lazy:
        """Replace a range of items."""
        return _calls((self._base.__setitem__, part, span, children))


class DequeItems(Items):
    """A deque has no slices, so all its items are replaced."""

    def splice(self, part: Any, span: slice, children: list[Any]) -> Lazy:
        """See `Items`."""
        items: list[Any] = []
        return _calls(
            (items.extend, self._items(part)),
            (setitem, items, span, children),
            (deque.clear, part),
            (deque.extend, part, items),
        )

    def can_splice(self, part: Any, items: list[Any]) -> Lazy:
        """See `Items`. With further items, a bounded deque could drop one that the block adds."""
        if part.maxlen is None:
            return super().can_splice(part, items)
        has_same_size = map(eq, [len(items)], map(deque.__len__, [part]))
        return chain(has_same_size, super().can_splice(part, items))


class Named(Shape):
    """Fields that have names."""

    def fields(self, part: Any) -> dict[Any, Any]:
        """See `Shape`."""
        raise NotImplementedError

    def holds(self, part: Any, name: Any, child: Any) -> Lazy:
        """Check that the field has this child, which can be `MISSING`."""
        raise NotImplementedError

    def put(self, part: Any, name: Any, child: Any) -> Lazy:
        """Set one field."""
        raise NotImplementedError

    def remove(self, part: Any, name: Any) -> Lazy:
        """Remove one field."""
        raise NotImplementedError

    def move_to_end(self, part: Any, names: list[Any]) -> Lazy:  # noqa: ARG002 - for subclasses
        """Change the order of the fields, if they have one."""
        return iter(())


class Entries(Named):
    """The entries of a dict."""

    has_keys = True

    def __init__(self, base: Any) -> None:
        self._base: Final = base

    def read(self, parts: list[Any]) -> Columns:
        """See `Shape`."""
        is_exact = type(parts[0]) is self._base
        sizes = [*map(len if is_exact else dict.__len__, parts)]
        names = _joined(parts if is_exact else map(self._base.__iter__, parts))
        return sizes, names, _joined(map(self._base.values, parts))

    def children(self, parts: list[Any]) -> list[Any]:
        """See `Shape`."""
        return _joined(map(self._base.values, parts))

    def fields(self, part: Any) -> dict[Any, Any]:
        """See `Shape`."""
        return part.copy() if type(part) is dict else dict(self._base.items(part))

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """See `Shape`."""
        run(map(self._base.__setitem__, parts, names, children))

    def holds(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`."""
        return _returns(child, dict.get, part, name, MISSING)

    def put(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`."""
        return _calls((self._base.__setitem__, part, name, child))

    def remove(self, part: Any, name: Any) -> Lazy:
        """See `Named`."""
        return _calls((self._base.pop, part, name, None))

    def move_to_end(self, part: Any, names: list[Any]) -> Lazy:
        """See `Named`. Other code may have removed some of the names."""
        present: list[Any] = []
        find = _calls((present.extend, filter(functools.partial(dict.__contains__, part), names)))
        if self._base is OrderedDict:
            return chain(find, map(OrderedDict.move_to_end, repeat(part), present))
        children = map(dict.pop, repeat(part), present)
        return chain(find, map(dict.__setitem__, repeat(part), present, children))

    def refill(self, part: Any, names: list[Any], children: list[Any]) -> None:
        """See `Shape`."""
        put_all = map(self._base.__setitem__, repeat(part), names, children)
        run(chain(_calls((self._base.clear, part)), put_all))


class Members(Named):
    """The items of a set. Each is its own name and child, so its replacement is a change."""

    is_ordered = False
    has_keys = True

    def read(self, parts: list[Any]) -> Columns:
        """See `Shape`."""
        items = [*flatten(map(set.__iter__, parts))]
        return [*map(set.__len__, parts)], items, items

    def fields(self, part: Any) -> dict[Any, Any]:
        """See `Shape`."""
        items = [*flatten(map(set.__iter__, [part]))]
        return dict(zip(items, items, strict=True))

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """Do nothing, because the children are the names, which `refill` replaces."""

    def holds(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`."""
        return _returns(child is not MISSING, set.__contains__, part, name)

    def put(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`."""
        return _calls((set.discard, part, name), (set.add, part, child))

    def remove(self, part: Any, name: Any) -> Lazy:
        """See `Named`."""
        return _calls((set.discard, part, name))

    def refill(self, part: Any, names: list[Any], children: list[Any]) -> None:  # noqa: ARG002 - the same
        """See `Shape`."""
        run(_calls((set.clear, part), (set.update, part, names)))


class Attributes(Named):
    """What the objects of one class have in their `__dict__` and their slots."""

    is_ordered = False

    def __init__(self, kind: Any) -> None:
        self.has_dict: Final[bool] = kind.__dictoffset__ != 0
        self.slots: Final[dict[str, Any]] = {
            name: member
            for base in reversed(kind.__mro__)
            if "__slots__" in vars(base) or base is defaultdict
            for name, member in vars(base).items()
            if type(member) is types.MemberDescriptorType
        }
        self.cached_properties: Final[dict[str, Any]] = {
            name: member.func
            for base in reversed(kind.__mro__)
            for name, member in vars(base).items()
            if issubclass(type(member), functools.cached_property)
        }
        """The function of each, by its name."""

    def _views(self, parts: list[Any]) -> list[dict[str, Any]]:
        """Return each part's attributes as a dict, which may be the part's own."""
        views: list[Any] = [*map(vars, parts)] if self.has_dict else [{}] * len(parts)
        if self.slots:
            views = [*map(dict.copy, views)]
        for name, slot in self.slots.items():
            for view, part in zip(views, parts, strict=True):
                try:  # noqa: SIM105 - `suppress` would take most of the time
                    view[name] = slot.__get__(part)
                except AttributeError:
                    pass
        return views

    def read(self, parts: list[Any]) -> Columns:
        """See `Shape`."""
        views = self._views(parts)
        return [*map(len, views)], _joined(views), _joined(map(dict.values, views))

    def children(self, parts: list[Any]) -> list[Any]:
        """See `Shape`."""
        return _joined(map(dict.values, self._views(parts)))

    def fields(self, part: Any) -> dict[Any, Any]:
        """See `Shape`."""
        return dict.copy(self._views([part])[0])

    def copy_to(self, clones: list[Any], parts: list[Any]) -> None:
        """Give new objects the attributes of the parts."""
        if self.has_dict:
            run(map(dict.update, map(vars, clones), map(vars, parts)))
        for slot in self.slots.values():
            for clone, part in zip(clones, parts, strict=True):
                try:  # noqa: SIM105 - as above
                    slot.__set__(clone, slot.__get__(part))
                except AttributeError:
                    pass

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """See `Shape`."""
        for part, name, child in zip(parts, names, children, strict=False):
            if name in self.slots:
                self.slots[name].__set__(part, child)
            else:
                dict.__setitem__(vars(part), name, child)

    def holds(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`. An empty slot raises AttributeError, so it cannot be checked."""
        if name not in self.slots:
            return _returns(child, dict.get, vars(part), name, MISSING)
        return iter(()) if child is MISSING else _returns(child, self.slots[name].__get__, part)

    def put(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`."""
        if name in self.slots:
            return _calls((self.slots[name].__set__, part, child))
        return _calls((dict.__setitem__, vars(part), name, child))

    def remove(self, part: Any, name: Any) -> Lazy:
        """See `Named`."""
        if name in self.slots:
            return _calls((self.slots[name].__delete__, part))
        return _calls((dict.pop, vars(part), name, None))


class StructAttributes(Attributes):
    """msgspec must set a `Struct`'s fields itself, or the garbage collector would miss them."""

    def __init__(self, kind: Any) -> None:
        super().__init__(kind)
        self.slots.clear()
        self.slots.update({name: getattr(kind, name) for name in kind.__struct_fields__})

    def _views(self, parts: list[Any]) -> list[dict[str, Any]]:
        try:
            views = [*map(msgspec.structs.asdict, parts)]
        except AttributeError:  # a field was deleted
            return super()._views(parts)
        if self.has_dict:
            run(map(dict.update, views, map(vars, parts)))
        return views

    def copy_to(self, clones: list[Any], parts: list[Any]) -> None:
        """See `Attributes`. A new `Struct` already has its fields."""
        if self.has_dict:
            run(map(dict.update, map(vars, clones), map(vars, parts)))

    def put_all(self, parts: Iterable[Any], names: Iterable[Any], children: list[Any]) -> None:
        """See `Shape`."""
        if self.has_dict:
            run(flatten(map(self.put, parts, names, children)))
        else:
            run(map(msgspec.structs.force_setattr, parts, names, children))

    def put(self, part: Any, name: Any, child: Any) -> Lazy:
        """See `Named`."""
        if name in self.slots:
            return _calls((msgspec.structs.force_setattr, part, name, child))
        return super().put(part, name, child)
