"""Random values of every type that a transaction copies, and random edits of them.

Nothing here uses the product's own ways to read a value.
"""

import builtins
import datetime as dt
import decimal
import enum
import functools
import random
import types
import uuid
import weakref
from collections import ChainMap, Counter, OrderedDict, UserDict, UserList, defaultdict, deque
from dataclasses import dataclass
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic

FROZENDICT = getattr(builtins, "frozendict", None)


@dataclass
class Dataclass:
    a: Any = None
    b: Any = None


@dataclass(slots=True)
class Slotted:
    a: Any = None
    b: Any = None


class Struct(msgspec.Struct):
    a: Any = None
    b: Any = msgspec.UNSET


class OpenStruct(Struct, dict=True):
    pass


class Model(pydantic.BaseModel, extra="allow"):
    a: Any = None
    b: Any = None


@attrs.define
class Attrs:
    a: Any = None
    b: Any = None


class Entity:
    """It can change, although it has a hash of its own. Its number orders it in a set."""

    def __init__(self, a, number=0):
        self.a, self.b, self.number = a, None, number

    def __hash__(self):
        return self.number

    def method(self):
        pass


class Player(Entity):
    __hash__ = object.__hash__


@dataclass(frozen=True)
class Frozen:
    a: Any = None
    b: Any = None


class FrozenStruct(msgspec.Struct, frozen=True):
    a: Any = None
    b: Any = None


class FrozenModel(pydantic.BaseModel, frozen=True):
    a: Any = None
    b: Any = None


class Pair(NamedTuple):
    a: Any
    b: Any = 0


class Tagged:
    """Gives a built-in type attributes."""


class Doubling(dict):
    """A commit that ran this code again would store other values than the block has."""

    def __setitem__(self, name, child):
        super().__setitem__(name, child)
        self.b = [getattr(self, "b", None)]


class Evicting(OrderedDict):
    def __setitem__(self, name, child):
        super().__setitem__(name, child)
        self.move_to_end(name)
        if len(self) > 3:
            del self[next(iter(self))]


def tagged(base, *arguments):
    """Return a maker of objects of a subclass, which have the attribute `a`."""
    kind = type(f"Tagged{base.__name__}", (Tagged, base), {})

    def make(items):
        part = kind(*arguments) if arguments else kind(items)
        part.a = items[0]
        return part

    return make


def entities(items):
    return [(Entity, Player)[number % 2](item, number) for number, item in enumerate(items)]


def with_reference(make_reference, owner_of=lambda items: Entity(items[0])):
    """The reference is met first, so the copier does not yet know that its target is a part."""

    def make(items):
        owner = owner_of(items)
        return (make_reference(owner), (owner,))

    return make


def closure(owner):
    return lambda: owner


def named(items):
    return dict(zip("abcd", items, strict=False))


State = enum.Enum("State", "OPEN PAID")
OPEN_RECORDS = (OpenStruct, Model, Entity, types.SimpleNamespace, Tagged, Doubling)
RECORDS = (Dataclass, Slotted, Struct, Attrs, *OPEN_RECORDS)
FROZEN = (Frozen, FrozenStruct, FrozenModel)
MAPPINGS = (dict, UserDict, ChainMap)
SEQUENCES = (list, deque, UserList)
READ_ONLY_MAPPINGS = (types.MappingProxyType, *filter(None, [FROZENDICT]))
TARGETS = {
    types.MethodType: lambda method: method.__self__,
    types.BuiltinMethodType: lambda method: method.__self__,
    types.MethodWrapperType: lambda method: method.__self__,
    types.FunctionType: lambda function: function(),
    functools.partial: lambda partial: partial.args[0],
    type(functools.cache(len)): lambda cached: cached.__wrapped__.__self__,
    weakref.ref: lambda reference: reference(),
}
"""How to follow each type of reference."""

PLAIN_LEAVES = [0, 1, True, False, 1.0, 0.0, -0.0, None, "", "a", 10**20]
TYPED_LEAVES = [State.OPEN, dt.date.min, decimal.Decimal(1), uuid.UUID(int=1), frozenset("a")]
PLAIN_MAKERS = [named, list]
TYPED_MAKERS = [
    *(
        lambda items, kind=kind: kind(a=items[0])
        for kind in (Dataclass, Slotted, Struct, OpenStruct, Attrs, Model, Entity, Pair, *FROZEN)
    ),
    lambda items: types.SimpleNamespace(a=items[0]),
    *(
        lambda items, kind=kind: kind(named(items))
        for kind in (OrderedDict, Counter, UserDict, ChainMap, Doubling, Evicting)
    ),
    *(lambda items, kind=kind: kind(named(items)) for kind in READ_ONLY_MAPPINGS),
    lambda items: defaultdict(list, a=items),
    lambda items: deque(items, 4),
    lambda items: bytearray(len(items)),
    lambda items: set(range(len(items))),
    lambda items: set(entities(items)),
    lambda items: frozenset(entities(items)),
    lambda items: dict(zip(entities(items), items, strict=True)),
    lambda items: {(entity, 1): 1 for entity in entities(items)},
    lambda items: slice(items[0], items[-1]),
    tuple,
    UserList,
    *(tagged(base) for base in (list, deque, tuple)),
    *(tagged(base, {"x": 1}) for base in (dict, OrderedDict, set, frozenset)),
    *(tagged(base, 7) for base in (str, int, float, bytes, complex, decimal.Decimal, dt.timedelta)),
    *(tagged(base, 1, 2, 3) for base in (dt.date, dt.datetime, dt.time)),
    with_reference(lambda owner: owner.method),
    with_reference(lambda owner: owner.append, list),
    with_reference(lambda owner: owner.__len__, list),
    with_reference(lambda owner: functools.partial(print, owner)),
    with_reference(lambda owner: functools.cache(owner.method)),
    with_reference(closure),
    with_reference(weakref.ref),
]


def _order(item):
    return (1, item.number) if isinstance(item, Entity) else (0, item)


def _contents(part):
    if isinstance(part, MAPPINGS + READ_ONLY_MAPPINGS):
        keys = [("key", key) for key in part if isinstance(key, Entity | tuple)]
        names = [key if isinstance(key, str | int | float) else "a part" for key in part]
        return [*zip(map(repr, names), part.values(), strict=True), *keys]
    if isinstance(part, (*SEQUENCES, tuple, bytearray)):
        return list(enumerate(part))
    if isinstance(part, set | frozenset):
        return list(enumerate(sorted(part, key=lambda item: repr(_order(item)))))
    if isinstance(part, slice):
        return [("start", part.start), ("stop", part.stop)]
    if type(part) in TARGETS:
        return [("target", TARGETS[type(part)](part))]
    if isinstance(part, Tagged):
        return [("constant", type(part).__bases__[1].__repr__(part))]
    return [] if isinstance(part, RECORDS + FROZEN) else None


def children_of(part):
    """Return pairs of a name and a child, or None for a leaf."""
    children = _contents(part)
    if isinstance(part, RECORDS + FROZEN):
        children += [(name, getattr(part, name)) for name in "abc" if hasattr(part, name)]
    return children


def has_identity(part):
    """A sealed part is replaced if it must hold another object."""
    sealed = (tuple, frozenset, slice, *READ_ONLY_MAPPINGS, *TARGETS)
    return not isinstance(part, sealed)


def parts_of(value, found=None):
    found = {} if found is None else found
    if id(value) not in found and (children := children_of(value)) is not None:
        found[id(value)] = value
        for _, child in children:
            parts_of(child, found)
    return list(found.values())


def describe(value, labels, seen=None):
    """Return the value's types and contents, and which of the labelled parts is where."""
    seen = {} if seen is None else seen
    if (children := children_of(value)) is None:
        return repr(value)
    label = None
    if has_identity(value) or isinstance(value, Tagged):
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)] = len(seen)
        label = labels.get(id(value)) if has_identity(value) else None
    if isinstance(value, set | frozenset | dict):
        assert all(item in value for item in value)
    assigned = sorted(value.model_fields_set) if isinstance(value, Model) else None
    contents = [(name, describe(child, labels, seen)) for name, child in children]
    return type(value), label, assigned, contents


class Editor:
    """Two editors with one seed make equal values, and the same edits of equal values."""

    def __init__(self, seed, makers):
        self.random = random.Random(seed)
        self.leaves = PLAIN_LEAVES + TYPED_LEAVES * bool(makers)
        self.makers = PLAIN_MAKERS * (1 + len(makers) // 8) + makers

    def new(self, depth, parts=()):
        draw = self.random.random()
        if parts and draw < 0.25:  # this moves or shares a part, and can make a cycle
            return self.random.choice(parts)
        if depth == 0 or draw > 0.75:
            return self.random.choice(self.leaves)
        items = [self.new(depth - 1, parts) for _ in range(self.random.randint(1, 4))]
        return self.random.choice(self.makers)(items)

    def value(self):
        value = {"a": self.new(4), "b": [self.new(3)]}
        self.edit(value)
        return value

    def edit(self, value):
        taken = []  # a part that has left the value can still be changed, and come back
        for _ in range(self.random.randint(1, 6)):
            taken = parts_of([value, *taken])[1:]
            # A reference could otherwise stay in the value after its target has left.
            movable = [part for part in taken if type(part) not in TARGETS]
            self.edit_part(self.random.choice(taken), self.new(2, movable))

    def edit_part(self, part, child):
        choose, kind = self.random.choice, self.random.randrange(5)
        has_contents = isinstance(part, (*MAPPINGS, *SEQUENCES, set))
        if isinstance(part, RECORDS) and (kind == 4 or not has_contents):
            setattr(part, choose("abc" if isinstance(part, OPEN_RECORDS) else "ab"), child)
        elif isinstance(part, set):
            self.edit_set(part, kind, child)
        elif isinstance(part, bytearray):
            part.insert(0, kind)
        elif isinstance(part, MAPPINGS):
            self.edit_mapping(part, kind, child)
        elif isinstance(part, SEQUENCES):
            self.edit_sequence(part, kind, child)

    def edit_set(self, part, kind, child):
        items = [item for _, item in _contents(part)]
        if kind == 0 and items:
            part.remove(self.random.choice(items))
        elif kind == 1:
            part.add(self.random.choice([Entity, Player])(child, self.random.randrange(10**9)))
        else:
            item = self.random.choice([1, 1.0, True, 2, 3])
            part.discard(item)
            part.add(item)

    def edit_mapping(self, part, kind, child):
        name = self.random.choice([*part, "e", "f", 1, 1.0, True, Player(child)])
        if kind == 0:
            part.pop(name, None)
        else:
            part[name] = part.pop(name, child) if kind == 1 else child

    def edit_sequence(self, part, kind, child):
        if kind == 0 or not part:
            part.append(child)
        elif kind == 1:
            part.reverse()
        elif kind == 2:
            del part[self.random.randrange(len(part))]
        else:
            part[self.random.randrange(len(part))] = child


class Twin:
    """A random value, in which each part has a label from the start."""

    def __init__(self, seed, makers):
        self.value = Editor(seed, makers).value()
        self.parts = parts_of(self.value)
        self.labels = {id(part): number for number, part in enumerate(self.parts)}

    def describe(self):
        return describe(self.value, self.labels)
