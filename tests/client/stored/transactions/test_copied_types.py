"""A transaction shares an object, copies it exactly, or refuses it by its type and path."""

import array
import asyncio
import contextlib
import contextvars
import dataclasses
import datetime as dt
import decimal
import fractions
import functools
import importlib
import ipaddress
import itertools
import logging
import pathlib
import queue
import random
import re
import sys
import threading
import types
import typing
import uuid
import weakref
import zoneinfo
from dataclasses import dataclass, field
from unittest import mock

import attrs
import httpx
import msgspec
import pydantic
import pydantic_core
import pytest
import sqlalchemy

from shard_coordinator.stored.transactions import shared_types
from shard_coordinator.stored.transactions.drafts import Draft
from tests.client.stored.transactions.random_values import (
    Dataclass,
    Frozen,
    FrozenModel,
    FrozenStruct,
    Player,
    State,
)


def accept(_value):
    pass


def refuse(_value):
    raise OSError


class Bare:
    pass


class NoSlots:
    __slots__ = ()


class Singleton:
    _instance = None

    def __new__(cls):
        cls._instance = cls._instance or super().__new__(cls)
        return cls._instance


class Marker:
    def __init__(self, name):
        self.name = name


class UserId(str):  # noqa: SLOT000
    pass


class Folder(pathlib.PurePosixPath):
    pass


class FrozenBits(array.array):
    def __hash__(self):
        return hash(self.tobytes())


class Mailer:
    def __init__(self):
        self.connection = array.array("i")

    def send(self):
        pass


NOT_GIVEN = Marker("not given")
SENTINELS = [
    *(object(), Bare(), NoSlots(), Singleton(), NOT_GIVEN, ..., NotImplemented, mock.sentinel.one),
    *(dataclasses.MISSING, attrs.NOTHING, msgspec.UNSET, msgspec.NODEFAULT),
    *(pydantic.MISSING, pydantic_core.PydanticUndefined),
]
CONSTANTS = [
    *(dt.datetime.now(dt.UTC), dt.timedelta(1), dt.UTC, zoneinfo.ZoneInfo("UTC"), range(3), 1j),
    *(decimal.Decimal(1), fractions.Fraction(1), uuid.uuid4(), pathlib.Path("a"), re.compile("a")),
    *(ipaddress.ip_address("::1"), ipaddress.ip_network("10.0.0.0/8"), State.OPEN),
    *(pydantic.HttpUrl("http://a"), pydantic_core.Url("http://a"), UserId("a"), Folder("a")),
    *(Frozen(1, (Frozen(),)), FrozenStruct(dt.date.min), FrozenModel(a="a"), (1, frozenset("a"))),
    *(memoryview(b"a"), FrozenBits("b", [1]), sqlalchemy.make_url("sqlite:///a?b=c")),
]
NO_DATA = [
    *(threading.Lock(), threading.RLock(), asyncio.Event(), asyncio.Queue(), queue.SimpleQueue()),
    *(logging.getLogger(), contextvars.ContextVar("a"), len, accept, Bare, typing.Literal[1]),
    *(int | None, list[int], Mailer().send, functools.partial(accept, []), weakref.ref(Bare)),
    functools.cache(accept),
]


@pytest.mark.parametrize("one", SENTINELS + CONSTANTS + NO_DATA, ids=itertools.count())
def test_a_sentinel_a_constant_and_what_is_no_data_keep_their_identity(one):
    copy = Draft({"field": one, "record": Dataclass(one), "keys": {(one,): 1}}).value
    assert copy["field"] is copy["record"].a is next(iter(copy["keys"]))[0] is one


def test_each_listed_name_of_an_installed_module_is_a_class():
    lists = (shared_types._CONSTANTS, shared_types._CONSTANT_FAMILIES, shared_types._NO_DATA)
    for module, names in (pair for one in lists for pair in one.items()):
        if module.partition(".")[0] in {*sys.stdlib_module_names, *sys.modules}:
            for name in set(names.split()) - {"sentinel"}:  # which needs Python 3.15
                assert isinstance(getattr(importlib.import_module(module), name), type), name


class Private(pydantic.BaseModel):
    secret: pydantic.SecretStr = pydantic.SecretStr("a")
    _index: dict = pydantic.PrivateAttr(default_factory=dict)
    _client: typing.Any = None


def test_private_attributes_are_copied_but_a_client_is_shared():
    shared = Private()
    with httpx.Client() as shared._client:
        draft = Draft(shared)
    draft.value._index["a"] = 1
    assert (shared._index, draft.value._client) == ({}, shared._client)
    assert draft.value.secret.get_secret_value() == "a"
    draft.apply(shared, accept)
    assert shared._index == {"a": 1}


@pytest.mark.parametrize("kind", [queue.Queue, queue.LifoQueue, queue.PriorityQueue])
@pytest.mark.parametrize("is_applied", [False, True])
def test_an_item_stays_in_a_queue_only_after_a_commit(kind, is_applied):
    shared = [kind()]
    draft = Draft(shared)
    draft.value[0].put("mail")
    assert shared[0].empty()
    if is_applied:
        draft.apply(shared, accept)
    draft.discard()
    assert shared[0].qsize() == is_applied


def test_a_record_with_an_upper_case_name_and_a_number_is_no_sentinel(monkeypatch):
    monkeypatch.setattr(Player, "STOCK", Player(10), raising=False)
    stock = Player.STOCK
    drafts = []
    for _ in range(2):  # of two keys
        drafts.append(Draft([stock]))
        drafts[-1].value[0].a -= 1
    assert stock.a == 10
    stock.b = "of other code"
    for draft in drafts:
        draft.discard()
    assert (stock.a, stock.b) == (10, "of other code")


class WithDefault:
    count = 0


class Bunch:
    def __init__(self, **fields):
        vars(self).update(fields)


@pytest.mark.parametrize("kind", [WithDefault, Bunch, types.SimpleNamespace])
def test_an_empty_record_whose_class_expects_attributes_is_copied(kind):
    shared = [kind()]
    Draft(shared).value[0].count = 1
    assert vars(shared[0]) == {}


def test_an_empty_value_is_copied():
    assert not any(Draft(value).is_bare for value in (Bare(), Frozen()))


@pytest.mark.parametrize("make", [Bare, UserId, Frozen])
@pytest.mark.parametrize("is_applied", [False, True])
def test_an_attribute_of_an_object_that_kept_its_identity_stays_only_after_a_commit(
    make, is_applied
):
    shared, accepted = [make(), []], []
    draft = Draft(shared)
    object.__setattr__(draft.value[0], "items", draft.value[1])
    if is_applied:
        draft.apply(shared, accepted.append)
    draft.discard()
    assert vars(shared[0]).get("items") is (shared[1] if is_applied else None)
    assert len(accepted) == is_applied


@dataclass(unsafe_hash=True)
class Member:
    name: str
    role: str = field(default="guest", compare=False)

    def promote(self):
        self.role = "admin"


def test_a_record_that_only_its_method_holds_is_copied():
    member = Member("ann")
    shared = [member.promote]
    draft = Draft(shared)
    draft.value[0]()
    assert member.role == "guest"
    draft.apply(shared, accept)
    assert member.role == "admin"


@pytest.mark.parametrize("make", [set, dict.fromkeys])
@pytest.mark.parametrize("is_accepted", [False, True])
def test_a_key_can_be_replaced_by_an_equal_one_and_can_change_its_hash(make, is_accepted):
    shared = make([Member("ann"), Member("bob")])
    draft = Draft(shared)
    [bob] = (member for member in draft.value if member.name == "bob")
    draft.value.clear()
    bob.name = "rob"
    draft.value.update(make([Member("ann", "admin"), bob]))
    with contextlib.suppress(OSError):
        draft.apply(shared, accept if is_accepted else refuse)
    expected = (
        [("ann", "admin"), ("rob", "guest")]
        if is_accepted
        else [("ann", "guest"), ("bob", "guest")]
    )
    assert sorted(map(dataclasses.astuple, shared)) == expected
    assert all(member in shared for member in shared)


class Attributed(dict):
    def __init__(self, **fields):
        super().__init__(fields)
        self.__dict__ = self


def test_a_dict_whose_entries_are_its_attributes_stays_so():
    shared = Attributed(a=[], b=1)
    draft = Draft(shared)
    draft.value.a.append(1)
    draft.value.c = draft.value["a"]
    del draft.value.b
    assert (draft.value, shared) == ({"a": [1], "c": [1]}, {"a": [], "b": 1})
    draft.apply(shared, accept)
    assert shared == vars(shared) == {"a": [1], "c": [1]}


class Closing(Marker):
    def __del__(self):
        pass


class Interned(Marker):
    def __new__(cls, _name):
        return super().__new__(cls)


@pytest.mark.parametrize(
    "part",
    [
        array.array("i"),
        random.Random(0),
        memoryview(bytearray(1)),
        Closing(1),
        Interned(1),
        iter([]),
    ],
    ids=lambda part: type(part).__name__,
)
@pytest.mark.parametrize(
    ("wrap", "path"),
    [
        (lambda part: part, "value"),
        (lambda part: {"deep": [0, Dataclass(b=(part,))]}, "value['deep'][1].b[0]"),
        (lambda part: {Player(part)}, "value{...}.a"),
        (lambda part: {Player(part): 1}, "value.keys(){...}.a"),
        (lambda part: types.MappingProxyType({"a": part}), "value['a']"),
    ],
)
def test_any_other_part_is_refused_with_its_type_and_path(part, wrap, path):
    text = f"{type(part).__qualname__} at `{path}`, because"
    with pytest.raises(TypeError, match=f"a transaction cannot copy a .*{re.escape(text)}"):
        Draft(wrap(part))


def test_a_weak_collection_is_refused_only_if_it_holds_a_part_of_the_value():
    player = Player(1)
    assert list(Draft([weakref.WeakSet([player])]).value[0]) == [player]
    with pytest.raises(TypeError, match="points to a part of the value"):
        Draft([weakref.WeakSet([player]), player])
