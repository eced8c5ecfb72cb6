"""What arrives exactly, what is converted to its declared type, and what is refused by name."""

import abc
import enum
import functools
import threading
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict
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


@dataclass(frozen=True)
class Frozen:
    tags: Collection[int]
    weights: Sequence[float] = ()
    names: Sequence[str] = ()

    def __post_init__(self):
        object.__setattr__(self, "tags", frozenset(self.tags))
        object.__setattr__(self, "weights", tuple(self.weights))
        object.__setattr__(self, "names", tuple(f"t/{name}" for name in self.names))


@dataclass
class Totals:
    cents: dict[str, float]

    def __post_init__(self):
        self.cents = defaultdict(float, {key: one + 1 for key, one in self.cents.items()})


@dataclass
class Stack[T]:
    items: list[T]

    def __post_init__(self):
        self.items.reverse()


class IdStack(Stack[UUID]):
    pass


@attrs.define
class Counted:
    count = attrs.field(validator=attrs.validators.gt(0))

    def __attrs_post_init__(self):
        self.count += 1


class Packed(msgspec.Struct, tag=True, array_like=True):
    size: Annotated[int, msgspec.Meta(gt=0)]
    steps: list[Command] = []

    def __post_init__(self):
        self.steps.append(Negative(self.size))


@dataclass
class Ticket:
    tags: list[str]
    unit: str = "g"


@dataclass
class UrgentTicket(Ticket):
    def __post_init__(self):
        self.tags.append("urgent")


@dataclass
class ParsedTicket(Ticket):
    text: InitVar[str] = ""

    def __post_init__(self, text):
        self.tags = text.split()


@dataclass
class SplitTicket(Ticket):
    def __post_init__(self):
        self.text, self.tags = self.tags, self.tags.split()


@dataclass
class MetricTicket(Ticket):
    unit: Unit = Unit.KG

    def __post_init__(self):
        self.label = self.unit.name


@dataclass
class Batch:
    commands: list[Command]

    def __post_init__(self):
        self.first = self.commands[0]
        self.total = sum(one.sign() * one.cents for one in self.commands)


@dataclass
class Shape(abc.ABC):
    size: float

    def __post_init__(self):
        self.size, self.label = round(self.size), self.name()

    @abc.abstractmethod
    def name(self): ...


class Square(Shape):
    def name(self):
        return "square"


@attrs.define
class Guarded:
    at: datetime
    _lock: Any = attrs.field(factory=threading.Lock, eq=False)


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
    "hook that chooses containers": (set[Frozen], {Frozen([7, 15, 23], [1.0], ["a"])}),
    "hook that chooses a dict": (Totals, Totals({"a": 1.0})),
    "hook of a generic base": (IdStack, IdStack([ID, uuid4()])),
    "hook without annotations": (Counted, Counted(1)),
    "hook of an array": (Packed, Packed(1, [Close(2)])),
    "subclass whose hook appends": (Ticket, UrgentTicket([])),
    "subclass with an InitVar": (Ticket, ParsedTicket([], text="a b")),
    "subclass with a narrower field": (Ticket, MetricTicket([])),
    "private field": (Basket, Basket(["book"])),
    "untyped": (Any, {(1, 2): [{"a"}, Counter("aa"), moved, Place(1, 2), Unit.KG, bytearray(1)]}),
    "untyped default": (Any, defaultdict(list, a=[LATE])),
}
CONVERTED = {
    "dict": (list[Line], [{"weight": 2}], [Line(2.0)]),
    "dict through a hook": (list[Weight], [{"unit": "KG"}, Weight("kg")], [Weight("kg")] * 2),
    "tuple": (list[Line], (Line(2, Unit.KG),), [Line(2.0, "kg")]),
    "int beside a hook": (Frozen, Frozen([], [1]), Frozen([], [1.0])),
    "subclass whose hook rejects its result": (Ticket, SplitTicket("a b"), Ticket(["a", "b"])),
    "keys": (dict[str, int], {ID: 1, Unit.KG: 2}, {str(ID): 1, "kg": 2}),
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
    "key and its text": (dict[str, Any], {ID: 1, str(ID): 2}, r"request \(dict\) has two keys"),
    "key and its value": (dict[Size, int], {Size.SMALL: 1, 1: 2}, "two keys"),
    "keys with parts": (dict[tuple[Decimal, int], int], {("1", 1): 1, ("1.0", 1): 2}, "two keys"),
    "keys among many": (list[dict[UUID, int]], [{}] * 20 + [{ID: 1, ID.hex: 2}], r"\[20\]"),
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


def test_an_inherited_hook_uses_the_methods_of_the_subclass():
    arrived = carry(Shape, Square(2.2))
    assert (exactly(arrived), arrived.label) == (exactly(Square(2)), "square")


def test_an_int_for_a_float_does_not_run_a_hook_twice():
    runs = []
    kind = make_dataclass(
        "Parcel", [("kg", float)], namespace={"__post_init__": lambda self: runs.append(self.kg)}
    )
    carry(kind, kind(1))
    assert exactly(runs) == exactly([1, 1.0])


def test_a_hook_sees_the_subclasses_of_its_parts():
    arrived = carry(Batch, Batch([Negative(5), Command(1)]))
    assert arrived.total == -4
    assert arrived.first is arrived.commands[0]


@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [(Packed, ["Packed", 0], "> 0|>= 1"), (Counted, {"count": 0}, "> 0"), (Counted, {}, "missing")],
)
def test_a_record_with_a_hook_is_still_checked(kind, value, text):
    with pytest.raises(ValueError, match=text):
        carry(kind, value)


@pytest.mark.parametrize(
    ("kind", "value", "reader"),
    [
        (dict[Command, int], {Command(1): 1, Labelled(1): 2}, None),
        (dict[datetime, int], {LATE: 1, LATE.isoformat(): 2}, None),
        (dict[Refund, int], {Refund(1, "a"): 1, Refund(1, "b"): 2}, dict[Command, int]),
    ],
)
def test_the_reader_refuses_keys_with_marks_that_become_one(kind, value, reader):
    with pytest.raises(ValueError, match="two keys"):
        carry(kind, value, reader=reader)


@pytest.mark.parametrize("at", [LATE, LATE.astimezone(UTC)])
def test_a_private_field_that_equality_ignores_is_not_sent(at):
    assert carry(Guarded, Guarded(at)) == Guarded(at)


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
