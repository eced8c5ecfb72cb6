"""A value that MessagePack would change arrives with its types, or not at all."""

from collections import OrderedDict
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from http import HTTPMethod
from pathlib import Path
from urllib.parse import urlsplit
from uuid import UUID

import msgspec
import pytest
from django.utils.functional import SimpleLazyObject

from shard_coordinator.link.typed_values import rebuild_items, typed_items

CYCLE: list[object] = []
CYCLE.append((CYCLE,))


def forwarded(value):
    sent = msgspec.msgpack.encode(typed_items([("name", value)]))
    return rebuild_items(msgspec.msgpack.decode(sent)).get("name", "missing")


@pytest.mark.parametrize(
    "value",
    [
        (),
        {"delete"},
        frozenset({("delete", 1)}),
        {"a": ("set", ["b"]), (1, 2): [None, 1.5, b"x", set(), ["tuple", [1]]], UUID(int=1): True},
        [datetime.fromisoformat("2030-01-02T03:04:05.000006"), date(2030, 1, 2), time(3)],
        (datetime(2030, 1, 2, tzinfo=UTC), timedelta(-1, 5, 6)),
        Decimal("1.10"),
        [(number, UUID(int=number)) for number in range(1200)],
    ],
)
def test_standard_values_keep_their_types(value):
    assert repr(forwarded(value)) == repr(value)


def test_a_set_of_text_enums_arrives_equal():
    assert HTTPMethod.DELETE in forwarded({HTTPMethod.DELETE})


@pytest.mark.parametrize(
    "value",
    [urlsplit("/"), (urlsplit("/"),), [OrderedDict(a=())], {Path()}, CYCLE, set(range(30_000))],
    ids=["namedtuple", "inner namedtuple", "dict subclass", "object", "cycle", "large"],
)
def test_other_values_are_missing(value):
    assert forwarded(value) == "missing"


def test_a_lazy_object_is_not_loaded():
    loads = []
    assert forwarded(SimpleLazyObject(lambda: loads.append(1))) == "missing"
    assert loads == []


def test_a_type_of_a_later_release_loses_only_its_value():
    assert rebuild_items({"a": ["deque", [1]], "b": ["tuple", [1]]}) == {"b": (1,)}
