"""Random edits of a transaction's copy have the same result as the same edits in place."""

import array
import asyncio
import copy
import datetime as dt
import decimal
import enum
import pathlib
import random
import threading
import types
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import attrs
import msgspec
import pydantic
import pytest

from shard_coordinator.stored.transactions import drafts
from shard_coordinator.stored.transactions.drafts import ConflictError, Draft

SEEDS = range(300)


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


class Model(pydantic.BaseModel, extra="allow"):
    a: Any = None
    b: Any = None


@attrs.define
class Attrs:
    a: Any = None
    b: Any = None


class Entity:
    """It can change, although it has a hash of its own."""

    def __init__(self, a):
        self.a, self.b = a, None

    def __hash__(self):
        return 0


@dataclass(frozen=True)
class Frozen:
    a: Any = None
    b: Any = None


class FrozenStruct(msgspec.Struct, frozen=True):
    a: Any = None
    b: Any = None


class Pair(NamedTuple):
    a: Any
    b: Any = 0


State = enum.Enum("State", "OPEN PAID")
RECORDS = (Dataclass, Slotted, Struct, Model, Attrs, Entity, types.SimpleNamespace)
FROZEN = (Frozen, FrozenStruct)
PLAIN_LEAVES = [0, 1, True, False, 1.0, 0.0, -0.0, None, "", "a", 10**20]
TYPED_LEAVES = [State.OPEN, dt.date.min, decimal.Decimal(1), uuid.UUID(int=1), frozenset("a")]
PLAIN_MAKERS = [lambda items: dict(zip("abcd", items, strict=False)), list]
TYPED_MAKERS = [
    *(lambda items, kind=kind: kind(a=items[0]) for kind in (*RECORDS, *FROZEN, Pair)),
    lambda items: OrderedDict(enumerate(items)),
    lambda items: defaultdict(list, a=items),
    lambda items: deque(items, 4),
    lambda items: set(range(len(items))),
    tuple,
]


def children_of(part):
    """Return pairs of a name and a child, or None for a leaf."""
    if isinstance(part, dict):
        return list(part.items())
    if isinstance(part, list | deque | tuple):
        return list(enumerate(part))
    if isinstance(part, set):
        return [(item, None) for item in sorted(part)]
    if isinstance(part, RECORDS + FROZEN):
        return [(name, getattr(part, name)) for name in "abc" if hasattr(part, name)]
    return None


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
    if not isinstance(value, tuple):
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)], label = len(seen), labels.get(id(value))
    assigned = sorted(value.model_fields_set) if isinstance(value, Model) else None
    contents = [(name, describe(child, labels, seen)) for name, child in children]
    return type(value), label, assigned, contents


class Editor:
    """Two editors with one seed make equal values, and the same edits of equal values."""

    def __init__(self, seed, is_typed):
        self.random = random.Random(seed)
        self.leaves = PLAIN_LEAVES + TYPED_LEAVES * is_typed
        self.makers = PLAIN_MAKERS * 3 + TYPED_MAKERS * is_typed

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
            self.edit_part(self.random.choice(taken), self.new(2, taken))

    def edit_part(self, part, child):
        choose, kind = self.random.choice, self.random.randrange(5)
        if isinstance(part, set):
            part ^= {choose(range(6))}
        elif isinstance(part, RECORDS):
            setattr(part, choose("abc" if isinstance(part, Model | Entity) else "ab"), child)
        elif isinstance(part, dict):
            name = choose([*part, "e", "f"])
            if kind == 0:
                part.pop(name, None)
            else:
                part[name] = part.pop(name, child) if kind == 1 else child
        elif isinstance(part, list | deque):
            if kind == 0 or not part:
                part.append(child)
            elif kind == 1:
                part.reverse()
            elif kind == 2:
                del part[choose(range(len(part)))]
            else:
                part[choose(range(len(part)))] = child


class Twin:
    """A random value, in which each part has a label from the start."""

    def __init__(self, seed, is_typed):
        self.value = Editor(seed, is_typed).value()
        self.parts = parts_of(self.value)
        self.labels = {id(part): number for number, part in enumerate(self.parts)}

    def describe(self):
        return describe(self.value, self.labels)


def accept(_value):
    pass


def refuse(_value):
    raise OSError


@pytest.fixture(params=["plain", "typed"])
def is_typed(request, monkeypatch):
    monkeypatch.setattr(drafts, "_BATCH_PARTS", 2)
    return request.param == "typed"


def test_edits_of_the_copy_are_hidden_and_then_equal_the_same_edits_in_place(is_typed):
    for seed in SEEDS:
        shared, direct = Twin(seed, is_typed), Twin(seed, is_typed)
        draft = Draft(shared.value)
        assert describe(draft.value, {}) == describe(direct.value, {}), seed
        Editor(-seed, is_typed).edit(draft.value)
        assert shared.describe() == direct.describe(), seed
        Editor(-seed, is_typed).edit(direct.value)
        dead_copy = draft.apply(shared.value, accept)
        assert shared.describe() == direct.describe(), seed
        assert not dead_copy.is_changed(shared.value), seed


def test_refused_edits_leave_no_trace(is_typed):
    for seed in SEEDS:
        shared = Twin(seed, is_typed)
        before, draft = shared.describe(), Draft(shared.value)
        Editor(-seed, is_typed).edit(draft.value)
        draft.value["changed"] = True
        edited = describe(draft.value, shared.labels)
        with pytest.raises(OSError):  # noqa: PT011
            draft.apply(shared.value, refuse)
        assert (shared.describe(), describe(draft.value, shared.labels)) == (before, edited), seed


def test_beside_other_edits_either_both_stay_or_only_those(is_typed):
    """After its random edits, each side adds a mark to one list."""
    outcomes = Counter()
    for seed in SEEDS:
        shared, chooser = Twin(seed, is_typed), random.Random(seed)
        draft = Draft(shared.value)
        for value, mark in ((draft.value, "block"), (shared.value, "other")):
            Editor(f"{mark}{seed}", is_typed).edit(value)
            lists = [part for part in parts_of(value) if type(part) is list]
            chooser.choice(lists).append(mark) if lists else value.update({mark: mark})
        before = shared.describe()
        try:
            draft.apply(shared.value, accept)
        except ConflictError:
            outcomes["conflict"] += 1
            assert shared.describe() == before, seed
        else:
            outcomes["merged"] += 1
            assert all(f"'{mark}'" in str(shared.describe()) for mark in ("block", "other")), seed
    assert min(outcomes["conflict"], outcomes["merged"]) > len(SEEDS) / 10


@pytest.mark.parametrize(
    ("block", "other", "conflict"),
    [
        ("v['n'] += 1", "v['n'] += 1", "the field 'n'"),
        ("del v['n']", "v['n'] = 2", "the field 'n'"),
        ("v['n'] = True", "del v['n']", "the field 'n'"),
        ("v['set'].add(2)", "v['set'].add(2)", "the field 2"),
        ("v['list'].append(1)", "v['list'].append(2)", "a list"),
        ("v['list'][0]['n'] = 2", "v['list'].clear()", "a record"),
        ("v['list'][0]['n'] = 2", "v['list'] = [{'n': 1}]", "a record"),
        ("v['list'].clear()", "v['list'][0]['n'] = 2", "a record"),
        ("del v['list']", "v['list'][0]['n'] = 2", "a record"),
        ("v['dict']['l'] = v.pop('list')", "v['list'][0]['d'] = v.pop('dict')", "a record"),
        ("v['n'] += 1", "v['m'] = 1", None),
        ("v['set'].add(2)", "v['set'].add(3)", None),
        ("v['dict']['a'] = 1", "del v['dict']['b']", None),
        ("v['list'][0]['n'] = 2", "v['list'].insert(1, 0)", None),
        ("v['list'][0]['n'] = 2", "v['list'] = [*v['list']]", None),
        ("v['dict']['a'] = v['list'].pop()", "v['list'][0]['n'] = 2", None),
    ],
)
def test_changes_conflict_only_if_one_would_erase_the_other(block, other, conflict):
    shared = {"n": 1, "set": {1}, "list": [{"n": 1}], "dict": {"b": 1}}
    expected, draft = copy.deepcopy(shared), Draft(shared)
    for code, value in ((block, draft.value), (other, shared), (other, expected)):
        exec(code, {"v": value})  # noqa: S102
    if conflict is None:
        exec(block, {"v": expected})  # noqa: S102
        draft.apply(shared, accept)
    else:
        with pytest.raises(ConflictError, match=conflict):
            draft.apply(shared, accept)
    assert shared == expected


def test_a_threads_append_during_the_commit_stays():
    class Late(dict):
        def __setitem__(self, name, child):
            super().__setitem__(name, child)
            if self is shared:
                self["list"].append("thread")

    shared = None
    shared = Late(n=0, list=[])
    draft = Draft(shared)
    draft.value["n"] = 1
    draft.value["list"].append("block")
    draft.apply(shared, accept)
    assert shared == {"n": 1, "list": ["block", "thread"]}


class Cached(pydantic.BaseModel):
    _index: dict = pydantic.PrivateAttr(default_factory=dict)
    _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)


def test_private_attributes_are_copied_but_locks_and_constants_are_shared():
    constants = [asyncio.Event(), msgspec.UNSET, pathlib.Path("a"), object(), len, Cached]
    shared = [Cached(), *constants]
    draft = Draft(shared)
    draft.value[0]._index["a"] = 1
    assert (shared[0]._index, draft.value[0]._lock) == ({}, shared[0]._lock)
    assert list(map(id, draft.value[1:])) == list(map(id, constants))
    draft.apply(shared, accept)
    assert shared[0]._index == {"a": 1}


@dataclass(eq=False)
class Player:
    cards: list = field(default_factory=list)


class Closing:
    def __del__(self):
        pass


class Total(dict):
    def __init__(self):
        self.total = 0


@pytest.mark.parametrize(
    "part", [array.array("i"), random.Random(0), {Player()}, {Player(): 1}, Closing(), Total()]
)
def test_a_part_whose_changes_could_not_be_undone_is_refused(part):
    with pytest.raises(TypeError, match="a transaction cannot copy a "):
        Draft({"deep": [part]})
