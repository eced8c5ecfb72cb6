"""What arrives exactly, what is converted to its declared type, and what is refused by name."""

import enum
import functools
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic_core
import pytest
import pytz
from dateutil import tz

from shard_coordinator.values.codec import ValueCodec
from shard_coordinator.values.marks import for_old_worker
from tests.client.values.rig import carry, exactly

NEW_YORK = "America/New_York"
LATE = datetime(2027, 1, 31, 23, 30, tzinfo=ZoneInfo(NEW_YORK))
REPEATED = datetime(2026, 11, 1, 1, 30, fold=1, tzinfo=ZoneInfo(NEW_YORK))
ID = UUID(int=7)


class Unit(enum.StrEnum):
    KG = "kg"


Size, Colour = enum.Enum("Size", "SMALL"), enum.Enum("Colour", "RED")


class Place(NamedTuple):
    lat: int
    lon: int


class Row(TypedDict):
    name: str


@dataclass(frozen=True, slots=True)
class Command:
    cents: int = 0

    def sign(self):
        return 1


@dataclass(frozen=True, slots=True)
class Close(Command):
    pass


@dataclass(frozen=True)
class Refund(Command):
    order: str = ""


class Labelled(Command):
    @functools.cached_property
    def label(self):
        return str(self.cents)


class Negative(Command):
    def sign(self):
        return -1


@dataclass
class Line:
    weight: float
    unit: str = "g"


class NotedLine(Line):
    def __init__(self, weight, note):
        super().__init__(weight)
        self.note = note


@dataclass
class CheckedLine(Line):
    def __post_init__(self):
        self.unit, self.is_heavy = f"m{self.unit}", self.weight > 1


@dataclass
class File:
    path: str
    steps: list[Any] = field(default_factory=list)
    parts: list[File] = field(default_factory=list)
    id: UUID = field(init=False)

    def __post_init__(self):
        self.path, self.id = f"t/{self.path}", uuid4()
        self.steps.append([])
        self.steps[0].append("made")


@dataclass
class Weight:
    unit: str

    def __post_init__(self):
        self.unit = Unit(self.unit.lower())


@attrs.define
class Basket:
    _items: list[str]


class Ping(msgspec.Struct, tag=True, frozen=True):
    at: datetime


class Pong(msgspec.Struct, tag=True):
    body: msgspec.Raw


class LoudPing(Ping):
    pass


class Shifting(tzinfo):
    def utcoffset(self, at):
        return at and timedelta(hours=at.month)

    def tzname(self, _at):
        return "Shifting"

    def dst(self, _at):
        return None


def nested_file(depth):
    return File("a", parts=[nested_file(depth - 1)] if depth else [])


moved = OrderedDict(a=1, b=2)
moved.move_to_end("a")
ring = []
ring += [ring] * 10
EXACT = {
    "zone": (datetime, LATE),
    "repeated hour": (datetime, REPEATED),
    "offset": (datetime, LATE.astimezone(timezone(timedelta(seconds=61), "odd"))),
    "time of day": (time, time(9, 30, tzinfo=ZoneInfo(NEW_YORK))),
    "pytz": (datetime, REPEATED.astimezone(pytz.timezone(NEW_YORK))),
    "pytz without localize": (datetime, LATE.replace(tzinfo=pytz.timezone(NEW_YORK))),
    "pytz offset": (datetime, LATE.astimezone(pytz.FixedOffset(90))),
    "dateutil": (datetime, REPEATED.astimezone(tz.gettz(NEW_YORK))),
    "dateutil UTC": (datetime, LATE.astimezone(tz.UTC)),
    "Pydantic's zone": (datetime, LATE.astimezone(pydantic_core.TzInfo(3600))),
    "one zone among many": (list[Ping | None], [Ping(LATE.astimezone(UTC))] * 20 + [Ping(LATE)]),
    "record as a key": (dict[Ping, Place], {Ping(LATE): Place(1, 2)}),
    "raw part": (list[Ping | Pong], [Ping(LATE), Pong(msgspec.Raw(b"\x01"))]),
    "subclass": (tuple[Command, ...], (Close(1), Labelled(2), Negative(3), Command(4))),
    "subclass of a struct": (Ping, LoudPing(LATE)),
    "subclass with a hook": (Line, CheckedLine(2.0)),
    "hook": (File, File("a")),
    "deep hooks": (File, nested_file(40)),
    "hook that converts": (tuple[Weight, datetime], (Weight("KG"), LATE)),
    "private field": (Basket, Basket(["book"])),
    "untyped": (Any, {(1, 2): [{"a"}, Counter("aa"), moved, Place(1, 2), Unit.KG, bytearray(1)]}),
    "untyped default": (Any, defaultdict(list, a=[LATE])),
}
CONVERTED = {
    "dict": (list[Line], [{"weight": 2}], [Line(2.0)]),
    "dict through a hook": (list[Weight], [{"unit": "KG"}, Weight("kg")], [Weight("kg")] * 2),
    "tuple": (list[Line], (Line(2, Unit.KG),), [Line(2.0, "kg")]),
    "copy": (Line, make_dataclass("Line", ["weight"])(1.0), Line(1.0)),
    "copy of an enum": (Size, enum.Enum("Size", "SMALL").SMALL, Size.SMALL),
    "own order": (Mapping[str, int], moved, {"b": 2, "a": 1}),
    "record for a dict": (dict[str, Any], Line(1.0), {"weight": 1.0, "unit": "g"}),
    "subclass in a set": (set[Command], {Labelled(1)}, {Command(1)}),
    "zone without a name": (
        datetime,
        LATE.replace(tzinfo=Shifting()),
        LATE.replace(tzinfo=timezone(timedelta(hours=1), "Shifting")),
    ),
}
REFUSED = {
    "further field": (list[Command], [Refund(500)], r"request\[0\] \(Refund\).*'order'.*tag=True"),
    "further attribute": (Line, NotedLine(1.0, "a"), "'note'"),
    "misspelt key": (Line, {"weight": 1, "units": "g"}, "'units'"),
    "key of no TypedDict": (Row, {"name": "a", "age": 1}, "'age'"),
    "other class": (Command, make_dataclass("NotFound", [])(), "lacks the field 'cents'"),
    "other enum": (Size, Colour.RED, "is no Size"),
    "other names": (Place, NamedTuple("Swapped", [("lon", int), ("lat", int)])(1, 2), "Swapped"),
    "large int": (list[Line], [Line(1.0)] * 20 + [Line(2**60 + 1)], r"request\[20\]\.weight"),
    "subclass as a key": (set[Command], {Close()}, "in a set or as a key"),
    "untyped Decimal": (dict[str, Any], {"a": [Decimal(1)]}, r"request\['a'\]\[0\] \(Decimal\)"),
    "untyped enum": (Any, [Colour.RED], r"request\[0\] \(Colour\)"),
    "untyped record": (Any, [Line(1.0)], r"request\[0\] \(Line\)"),
    "time without an offset": (time, time(1, tzinfo=Shifting()), "Shifting"),
    "no encoding": (list[Line], [Line(1.0, print)], r"request\[0\]\.unit"),
    "too large": (dict[str, int], {"a": 2**70}, r"request\['a'\] \(int\)"),
    "cycle": (Any, ring, "contains itself"),
}


@pytest.mark.parametrize(("kind", "value"), EXACT.values(), ids=EXACT)
def test_a_request_arrives_exactly(kind, value):
    assert exactly(carry(kind, value)) == exactly(value)


@pytest.mark.parametrize(("kind", "value", "expected"), CONVERTED.values(), ids=CONVERTED)
def test_another_class_is_converted_if_nothing_is_lost(kind, value, expected):
    assert exactly(carry(kind, value)) == exactly(expected)


@pytest.mark.parametrize(("kind", "value", "text"), REFUSED.values(), ids=REFUSED)
def test_the_sender_names_a_part_that_would_change(kind, value, text):
    with pytest.raises((TypeError, ValueError), match=text):
        ValueCodec(kind, "m", is_request=True).encode(value)


def test_a_response_keeps_its_untyped_values():
    row = {"price": Decimal("9.99"), "id": ID, "day": date(2027, 1, 9), "at": REPEATED}
    assert exactly(carry(dict[str, Any], row, is_request=False)) == exactly(row)


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (list[Command], [Refund(1, "hidden"), Close(2)], [Command(1), Command(2)]),
        (Row, {"name": "a", "password": "hidden"}, {"name": "a"}),
    ],
)
def test_a_response_of_a_subclass_sends_only_the_declared_fields(kind, value, expected):
    codec = ValueCodec(kind, "m", is_request=False)
    assert b"hidden" not in codec.encode(value)
    assert codec.decode(codec.encode(value)) == expected


@pytest.mark.parametrize("value", [make_dataclass("Account", ["balance"])(500), {"balance": 500}])
def test_a_response_of_another_type_does_not_arrive_as_defaults(value):
    with pytest.raises(TypeError, match=r"response .* 'balance', which Command lacks"):
        carry(Command, value, is_request=False)


def test_an_owner_without_the_subclass_takes_only_one_that_adds_methods():
    codec = ValueCodec(Command, "m", is_request=True)

    def without_class(value):
        name = type(value).__name__.encode()
        return codec.decode(codec.encode(value).replace(name, name.upper()))

    assert exactly(without_class(Labelled(1))) == exactly(Command(1))
    for value in Close(1), Negative(1):
        with pytest.raises(ValueError, match=r"has not imported .* a subclass of Command"):
            without_class(value)


def test_a_hook_computes_its_attributes_at_the_reader():
    assert carry(Line, CheckedLine(2.0)).is_heavy


def test_a_hook_changes_the_fields_of_a_sender_that_has_none():
    older = make_dataclass("Weight", [("unit", str)])
    assert carry(older, older("KG"), reader=Weight) == Weight("kg")


def test_a_zone_that_the_reader_lacks_arrives_as_its_offset():
    codec = ValueCodec(datetime, "m", is_request=True)
    arrived = codec.decode(codec.encode(LATE).replace(b"New_York", b"Old_York"))
    assert arrived.isoformat() == LATE.isoformat()


@pytest.mark.parametrize("name", ["zone", "record as a key", "raw part", "hook", "untyped default"])
def test_a_worker_of_the_last_release_gets_what_msgspec_writes(name):
    kind, value = EXACT[name]
    data = for_old_worker(ValueCodec(kind, "m", is_request=True).encode(value))
    assert data == msgspec.msgpack.encode(value)
