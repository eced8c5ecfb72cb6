"""A part is saved in the same way in any container or record, and behind any alias."""

import collections
import dataclasses
import datetime as dt
import json
import re
import secrets
from collections import OrderedDict
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, NewType

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from shard_coordinator.codec.codecs import PlainJson
from shard_coordinator.codec.typed_json import TypedJson
from tests.client.stored.codec.places import PLACES, Box, Many, in_each_place

DAY = dt.date(2026, 1, 2)
KEY = ["right"]


def encrypt(text):
    return f"{KEY[0]}:{secrets.token_hex(4)}:{text[::-1]}"


def decrypt(text, info):
    """Like a real cipher, it rejects a clear text and a wrong key."""
    if info.mode != "json":
        return text
    key, _, reversed_text = text.split(":")
    if key != KEY[0]:
        raise ValueError("wrong key")
    return reversed_text[::-1]


Encrypted = Annotated[str, pydantic.PlainSerializer(encrypt), pydantic.AfterValidator(decrypt)]


@pydantic.dataclasses.dataclass
class Account:
    card: Encrypted
    password: str = pydantic.Field("", exclude=True)
    site: pydantic.HttpUrl | None = None


def saved(codec, value):
    key, snapshot = codec.for_key(value, None)
    key.check(value, snapshot)
    return snapshot


@in_each_place
def test_pydantic_serialises_its_dataclass(place):
    kind, around = place(Account)
    assert b"hunter2" not in TypedJson(kind).encode(around(Account("4111", "hunter2")))
    value, typed = around(Account("4111", "hunter2", "https://a.example/")), TypedJson(kind)
    for codec in (typed, PlainJson(), TypedJson(dict[str, Any])):
        row = saved(codec, value if codec is typed else {"a": value})
        assert re.findall(rb"4111|hunter2|password|1114", row) == [b"1114"]
    assert typed.decode(saved(typed, value)) == around(Account("4111", "", "https://a.example/"))
    assert value == around(Account("4111", "hunter2", "https://a.example/"))


def test_also_a_subclass_a_set_and_a_model_serializer():
    base = dataclasses.make_dataclass("Base", [("pin", str)], frozen=True)

    @pydantic.dataclasses.dataclass(frozen=True)
    class Pin(base):
        @pydantic.model_serializer
        def as_text(self):
            return self.pin[::-1]

        @pydantic.model_validator(mode="before")
        @classmethod
        def from_text(cls, data):
            return {"pin": data[::-1]} if isinstance(data, str) else data

    @dataclasses.dataclass
    class Longer(Account):
        note: str = "kept"

    assert json.loads(TypedJson(list[base]).encode([base("12"), Pin("12")])) == [
        {"pin": "12"},
        "21",
    ]
    typed = TypedJson(set[Pin | int])
    assert typed.decode(saved(typed, {Pin("12"), 7})) == {Pin("12"), 7}
    [form] = json.loads(saved(TypedJson(list[Longer]), [Longer("4111", "hunter2")]))
    assert form.keys() == {"card", "site", "note"}


@pydantic.dataclasses.dataclass
class Profile:
    """Pydantic would read the first three fields differently from msgspec."""

    picture: bytes
    valid_for: dt.timedelta
    digest: Annotated[str, pydantic.AfterValidator(lambda text: f"hash({text})")]
    password: Annotated[str, pydantic.Field(exclude=True)] = ""


def test_a_sequence_is_no_custom_field():
    @pydantic.dataclasses.dataclass
    class Album:
        pictures: Sequence[bytes]
        left: pydantic.PositiveInt

    @pydantic.dataclasses.dataclass
    class Counted:
        pictures: Annotated[Sequence[bytes], pydantic.PlainSerializer(len)]

    album = Album([b"abc"], 1)
    album.left = 0
    typed, row = TypedJson(list[Album]), b'[{"pictures":["YWJj"],"left":0}]'
    assert (saved(typed, [album]), typed.decode(row)) == (row, [album])
    assert json.loads(TypedJson(list[Counted]).encode([Counted([b"abc"])])) == [{"pictures": 1}]


NESTED = {name: place for name, place in PLACES.items() if name not in ("whole", "model")}
del NESTED["pydantic dataclass"]


@pytest.mark.parametrize("place", NESTED.values(), ids=NESTED)
@pytest.mark.parametrize(
    "part", [Account("4111", "hunter2"), Profile(b"\xff\0", dt.timedelta(400), "a", "hunter2")]
)
def test_a_row_that_msgspec_saved_opens_whole_and_loses_its_secret_at_the_next_write(place, part):
    kind, around = place(type(part))
    typed, row = TypedJson(kind), msgspec.json.encode(around(part))
    value = typed.decode(row)
    assert value == around(part)
    key, snapshot = typed.for_key(value, row)
    key.check(value, snapshot)
    assert not re.search(rb"4111|hunter2", snapshot.replace(b"right:4111", b""))


def converted(kind, serializer, validator):
    def validate(part, info):
        return validator(part) if info.mode == "json" else part

    return Annotated[kind, pydantic.PlainSerializer(serializer), pydantic.BeforeValidator(validate)]


def excluded(kind, *validators):
    return Annotated[kind, pydantic.Field(exclude=True), *map(pydantic.AfterValidator, validators)]


def record_of(kind, **further):
    namespace = {"__annotations__": {"part": kind} | dict.fromkeys(further, list[str]), **further}
    return pydantic.dataclasses.dataclass(type("Record", (), namespace))


Cents = converted(float, lambda euros: round(euros * 100), lambda cents: cents / 100)
Marked = converted(str, lambda text: f"x:{text[::-1]}", lambda t: t[:1:-1] if t[:2] == "x:" else t)


@pytest.mark.parametrize("added", [{}, {"tags": pydantic.Field(default_factory=list)}])
@pytest.mark.parametrize(
    ("kind", "part"),
    [
        (Cents, 12.0),
        (Encrypted, "4111"),
        (Marked, "4222"),
        (converted(str, lambda text: text[::-1], lambda text: text[::-1]), "abc"),
        (converted(bytes, bytes.hex, bytes.fromhex), b"i\xb7\x1d"),  # "abcd" in Base64
        (converted(bytes, lambda part: encrypt(part.hex()), lambda text: text), b"\xff"),
        (pydantic.Base64Str, "YWJj"),
        (pydantic.Json[Any], "12"),
        (excluded(bytes), b"\xff\0"),
        (excluded(Box[bytes]), Box(b"\xff")),
        (excluded(str, lambda text: f"hash({text})"), "hash(a)"),
        (Annotated[str, pydantic.PlainSerializer(str), pydantic.AfterValidator(str.lower)], "A"),
    ],
)
def test_no_validator_changes_a_field_that_msgspec_saved(kind, part, added):
    typed = TypedJson(list[record_of(kind, **added)])
    [record] = typed.decode(msgspec.json.encode([{"part": part}]))
    assert vars(record) == {"part": part} | {name: [] for name in added}


@pytest.mark.parametrize(
    ("kind", "part"),
    [
        (Encrypted, "4111"),
        (Marked, "4222"),
        (pydantic.HttpUrl, "https://a.example/"),
        (pydantic.Json[list[int]], "[1]"),
        (converted(dt.date, dt.date.toordinal, dt.date.fromordinal), DAY),
    ],
)
def test_a_serializers_output_is_read_after_an_edit_has_removed_the_space(kind, part):
    record = record_of(kind)
    typed, value = TypedJson(list[record]), [record(part)]
    assert typed.decode(saved(typed, value).lstrip()) == value


def test_an_old_row_gets_no_default_for_a_required_field():
    with pytest.raises(ValueError, match="tags"):
        TypedJson(list[record_of(int, tags=pydantic.Field(max_length=9))]).decode(b'[{"part":1}]')


@pydantic.dataclasses.dataclass
class Tagged:
    name: str
    tags: list[str] = pydantic.Field(default_factory=list)


@in_each_place
def test_a_field_that_the_row_lacks_gets_its_default_from_pydantic(place):
    kind, around = place(Tagged)
    typed = TypedJson(kind)
    row = typed.encode(around(Tagged("a"))).replace(b',"tags":[]', b"")
    assert b"tags" not in row
    assert typed.decode(row) == around(Tagged("a"))


def test_a_part_that_is_also_in_a_model_is_found():
    model, shared = pydantic.create_model("Model", part=(Any, ...)), Box([Account("4111")])
    value = [[model(part=[shared]), model(part=Box(shared))], Box(Box(Box(Box(shared))))]
    assert b"4111" not in TypedJson(list[Any]).encode(value)


def test_the_other_fields_keep_the_form_that_earlier_releases_read():
    typed, value = TypedJson(list[Profile]), [Profile(b"\xff\0", dt.timedelta(400), "a")]
    row = saved(typed, value)
    assert typed.decode(row) == msgspec.json.decode(row, type=list[Profile]) == value


def test_a_generic_field_keeps_that_form_too():
    @pydantic.dataclasses.dataclass
    class Sealed[T]:
        content: T
        password: str = pydantic.Field("", exclude=True)

    typed = TypedJson(list[Sealed[bytes]])
    assert typed.decode(saved(typed, [Sealed(b"\xff")])) == [Sealed(b"\xff")]


@pytest.mark.parametrize("unknown", [{}, {"new": 1}])
def test_a_wrong_key_does_not_load_the_ciphertext(unknown):
    @pydantic.dataclasses.dataclass
    class Card:
        number: Encrypted

    typed = TypedJson(Box[Card])
    old = json.dumps({"part": {"number": "4111"} | unknown} | unknown).encode()
    _, row = typed.for_key(typed.decode(old), old)
    assert typed.decode(row) == Box(Card("4111"))
    assert row.count(b'"new"') == 2 * len(unknown)
    with pytest.raises(ValueError, match="wrong key"):
        typed.decode(row.replace(b"right", b"other"))


@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("kind", [None, dict[str, Any], dict[str, Many[Account]]], ids=str)
async def test_an_encrypted_part_is_not_written_for_ever(used, kind, count):
    async with used(type=kind) as stored:
        stored.value["accounts"] = [Account("4111") for _ in range(count)]
        for _ in range(6):
            await stored.save()
        [(version,)] = used.sql("SELECT version FROM shard_state")
        stored.value["accounts"][0].card = "4222"
        await stored.save()
    assert version <= 2
    assert ":2224" in used.sql("SELECT value FROM shard_state")[0][0]


class Item(TypedDict):
    name: str


class Note(pydantic.BaseModel):
    text: Encrypted


@in_each_place
def test_unknown_fields_stay(place):
    kind, around = place(Item)
    typed = TypedJson(kind)
    row = typed.encode(around({"name": "a"})).replace(b'"name":"a"', b'"name":"a", "price":5')
    value = typed.decode(row)
    key, _ = typed.for_key(value, row)
    assert b'"price"' in key.encode(value)


@in_each_place
def test_a_serializer_is_noticed(place):
    kind, around = place(Note)
    if place is PLACES["union"]:
        kind = list[Note | None]  # msgspec takes a model in no other union
        around = PLACES["list"](Note).around
    typed, value = TypedJson(kind), around(Note(text="a"))
    assert typed.is_same_value(typed.encode(value), typed.encode(value))


type Tree = dict[str, Tree] | list[Tree] | int
type Outline = list[Outline] | Item


def test_an_alias_that_contains_itself_works_in_a_model_and_is_otherwise_refused_by_name():
    typed = TypedJson(pydantic.create_model("Page", outline=(Outline, ...)))
    row = b'{"outline":[[{"name":"a","price":5}]]}'
    assert typed.for_key(typed.decode(row), row)[1] == row
    with pytest.raises(TypeError, match="the alias Tree contains itself"):
        TypedJson(Box[Tree])


def test_such_an_alias_may_annotate_a_class_variable():
    kind = dataclasses.make_dataclass("Page", [("views", int), ("menu", ClassVar[Tree], 1)])
    assert TypedJson(kind).decode(b'{"views":2}') == kind(2)


type Counts = dict[str, int]


@pytest.mark.parametrize(
    ("kind", "default"), [(Counts, {}), (Many[int], []), (NewType("Names", Many[str]), [])]
)
async def test_an_alias_gives_the_default_of_its_type(used, kind, default):
    async with used(type=kind) as stored:
        assert stored.value == default


class Recent(OrderedDict):
    def __getitem__(self, key):
        self.move_to_end(key)
        return super().__getitem__(key)


class Sorted(dict):
    def __iter__(self):
        return iter(sorted(super().__iter__(), key="bca".index))


def reordered(kind=OrderedDict):
    entries = kind(a=1, b=2, c=3)
    if isinstance(entries, OrderedDict):
        entries.move_to_end("a")
    return entries


BCA = b'{"b":2,"c":3,"a":1}'


@in_each_place
@pytest.mark.parametrize("declared", [dict[str, int], OrderedDict[str, int], Any], ids=str)
def test_an_ordered_dict_is_saved_in_its_order(place, declared):
    if declared is not dict[str, int] and place in (PLACES["union"], PLACES["new type"]):
        declared = dict[str, int]
    kind, around = place(declared)
    value = around(reordered())
    assert BCA in saved(TypedJson(kind), value)
    assert BCA in saved(PlainJson(), value)


@pytest.mark.parametrize("kind", [OrderedDict, Recent, Sorted])
@pytest.mark.parametrize("other", [0, None, DAY, 2**70, float("inf"), collections.deque()])
def test_any_dict_with_an_order_of_its_own_keeps_it_beside_any_other_part(kind, other):
    for codec in (PlainJson(), TypedJson(dict[str, Any])):
        value = {"other": other, "a": collections.defaultdict(list, b=[reordered(kind)] * 100)}
        assert codec.encode(value).count(BCA) == 100


@pytest.mark.parametrize("kind", [Box[dict[str, int]], Box[Any]], ids=str)
def test_a_model_keeps_the_order_in_a_field_that_was_assigned(kind):
    model = pydantic.create_model("Model", box=(kind, ...), note=(Note, Note(text="a")))
    value, typed = model(box={"part": {}}), TypedJson(model)
    value.box.part = OrderedDict(a=1, b=2, c=3)
    before = typed.encode(value)
    value.box.part.move_to_end("a")
    assert BCA in typed.encode(value)
    assert not typed.is_same_value(typed.encode(value), before)


@pytest.mark.parametrize("kind", [None, dict[str, dict[str, int]], dict[str, OrderedDict]], ids=str)
async def test_a_change_of_only_the_order_is_saved(used, kind):
    async with used(type=kind) as stored:
        stored.value["recent"] = OrderedDict(a=1, b=2, c=3)
        await stored.save()
        stored.value["recent"].move_to_end("a")
    async with used(type=kind) as stored:
        assert list(stored.value["recent"]) == ["b", "c", "a"]


def test_a_value_that_contains_itself_is_refused_at_once():
    value = {}
    value["children"] = [{"parent": value, "order": reordered()} for _ in range(1000)]
    with pytest.raises(RecursionError):
        TypedJson(dict[str, Any]).encode(value)
