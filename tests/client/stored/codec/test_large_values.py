"""A large value gets every check, although the work on its unchanged parts is not repeated."""

import collections
import copy
import dataclasses
import datetime as dt
import decimal
import enum
import itertools
import json
import math
import pathlib
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

from shard_coordinator.codec import json_values, partial_loads
from shard_coordinator.codec.codecs import PlainJson
from shard_coordinator.codec.contents import digest_of
from shard_coordinator.codec.typed_json import TypedJson

pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer")

DAY = dt.date(2026, 1, 2)
COUNT = 400


class Row(pydantic.BaseModel):
    count: Annotated[int, pydantic.Field(ge=0)] = 0
    note: Any = "2026-01-02"
    hidden: Annotated[int, pydantic.Field(exclude=True)] = -1


class SubRow(Row):
    pass


class Table(pydantic.BaseModel):
    count: int = 0
    rows: list[Row] = []
    by_number: dict[int, Row] = {}


class Shop(pydantic.BaseModel):
    table: Table
    folder: pathlib.Path = pathlib.Path("a")  # it has a serializer


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@dataclasses.dataclass
class Box:
    content: Any


@dataclasses.dataclass(slots=True)
class Line:
    count: int
    note: Any = dataclasses.field(compare=False)


@dataclasses.dataclass
class Order:
    rows: list[Line] | None
    table: Table | None = None


class Key:
    """Calls a codec as a store does, and notes the size of each text that is loaded."""

    def __init__(self, kind, row):
        self.typed, text = TypedJson(kind), json.dumps(row, separators=(",", ":")).encode()
        self.value = self.typed.decode(text)
        self.codec, self.saved = self.typed.for_key(self.value, text)
        self.loads = []
        self.typed.decode = self._noted(self.typed.decode)
        self.typed.decode_new = self._noted(self.typed.decode_new)
        self.codec.check(self.value, self.saved)  # a key's first load is whole
        self.use()

    def _noted(self, decode):
        return lambda text: self.loads.append(len(text)) or decode(text)

    def use(self):
        self.loads.clear()
        snapshot = self.codec.encode(self.value)
        if snapshot == self.saved or self.codec.is_same_value(snapshot, self.saved):
            self.codec.check_unchanged(self.value, self.saved)
        else:
            assert self.codec.is_repeatable(self.saved)
            self.codec.check(self.value, snapshot)
            self.saved = snapshot


def rows():
    return [{"count": number, "note": "2026-01-02"} for number in range(COUNT)]


def table():
    return {"count": 0, "rows": rows(), "by_number": dict(enumerate(rows()))}


@pytest.mark.parametrize(
    ("kind", "row", "find"),
    [
        (Table, table(), lambda value: value.rows[7]),
        (Table, table(), lambda value: value.by_number[7]),
        (Table, table() | {"later": 1}, lambda value: value.rows[7]),
        (Shop, {"table": table()}, lambda value: value.table.rows[7]),
        (list[Row], rows(), lambda value: value[7]),
        (Order, {"rows": rows()}, lambda value: value.rows[7]),
        (Order, {"rows": None, "table": table()}, lambda value: value.table.rows[7]),
        (pydantic.RootModel[list[Row]], rows(), lambda value: value.root[7]),
    ],
)
def test_a_change_loads_only_its_piece_and_a_read_loads_nothing(kind, row, find, caplog):
    key = Key(kind, row)
    for _ in range(2):
        find(key.value).count += 1
        key.use()
    assert 0 < sum(key.loads) < len(key.saved) / 5
    assert key.codec.decode(key.saved) == key.value
    key.use()
    key.use()
    assert (key.loads, "not_fully_saved" in caplog.text) == ([], False)


def test_pieces_are_given_up_while_all_change_and_are_used_again_afterwards(monkeypatch):
    key, calls = Key(Order, {"rows": rows()}), []
    monkeypatch.setattr(partial_loads, "digest_of", lambda *a: calls.append(1) or digest_of(*a))
    for _ in range(5):
        calls.clear()
        key.value.rows.insert(0, key.value.rows.pop())
        key.use()
    assert calls == []
    for _ in range(20):
        key.value.rows[0].count += 1
        key.use()
    assert sum(key.loads) < len(key.saved) / 5


@pytest.mark.parametrize("field", ["rows", "by_number"])
@pytest.mark.parametrize(
    ("name", "part", "message"),
    [
        ("count", -1, r"\.300\.count"),
        ("note", Login(password="x"), r"\[300\]\['note'\]\['password'\]"),
        ("note", {1: 0, "1": 1}, "two keys"),
    ],
)
def test_one_wrong_item_among_checked_ones_is_refused(field, name, part, message):
    key = Key(Table, table())
    setattr(getattr(key.value, field)[300], name, part)
    for _ in range(2):
        with pytest.raises(ValueError, match=message):
            key.use()


def test_a_snapshot_is_refused_although_a_thread_has_repaired_the_value():
    key = Key(Table, table())
    key.value.rows[300].count = -1
    snapshot = key.codec.encode(key.value)
    key.value.rows[300].count = 300
    with pytest.raises(ValueError, match="greater than or equal"):
        key.codec.check(key.value, snapshot)


def test_a_snapshot_is_refused_although_a_thread_has_removed_the_wrong_item():
    key = Key(Table, table() | {"rows": rows()[:384]})  # its last piece is full
    key.value.rows.append(Row.model_construct(count=-1))
    snapshot = key.codec.encode(key.value)
    key.value.rows.pop()
    with pytest.raises(ValueError, match="greater than or equal"):
        key.codec.check(key.value, snapshot)


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize(
    ("spoil", "path"),
    [
        (lambda items: setattr(items[300], "hidden", -2), "[300]['hidden']"),
        (lambda items: setattr(items[300], "note", DAY), "[300]['note']"),
        (lambda items: setattr(items[301], "note", b"text"), "[301]['note']"),
        (lambda items: items.__setitem__(300, SubRow(count=300)), "[300]"),
    ],
)
def test_a_change_that_the_snapshot_lacks_is_named(spoil, path, is_changed, caplog):
    row = table()
    row["rows"][301]["note"] = "text"
    key = Key(Table, row)
    spoil(key.value.rows)
    key.value.count += is_changed
    key.use()
    assert f"value_not_fully_saved field=value['rows']{path} " in caplog.text


@pytest.mark.parametrize("define", [dataclasses.make_dataclass, msgspec.defstruct])
def test_a_read_of_other_records_is_compared_only_after_a_change(define, caplog):
    key = Key(list[define("Record", [("count", int), ("note", Any)])], rows())
    key.use()
    assert key.loads == []
    key.value[300].note = DAY
    key.use()
    assert "field=value[300]['note'] " in caplog.text


def at_most_count(items):
    assert len(items) <= COUNT
    return items


class Validated(Table):
    @pydantic.model_validator(mode="after")
    def limit(self):
        at_most_count(self.rows)
        return self


class Initialised(Table):
    def model_post_init(self, _context):
        at_most_count(self.rows)


class Overridden(Table):
    @classmethod
    def model_validate_json(cls, text):
        at_most_count(json.loads(text)["rows"])
        return super().model_validate_json(text)


class Dependent(Table):
    total: int = 0

    @pydantic.field_validator("total")
    @classmethod
    def limit(cls, total, info):
        at_most_count(info.data["rows"])
        return total


def with_rows(annotation):
    return pydantic.create_model("Limited", __base__=Table, rows=(annotation, ...))


@pytest.mark.parametrize(
    "kind",
    [
        Validated,
        Initialised,
        Overridden,
        Dependent,
        with_rows(Annotated[list[Row], pydantic.Field(max_length=COUNT)]),
        with_rows(Annotated[list[Row], pydantic.AfterValidator(at_most_count)]),
    ],
    ids=["model validator", "post init", "own load", "other field", "length", "list validator"],
)
def test_a_rule_about_all_items_sees_all_of_them(kind):
    key = Key(kind, table())
    key.value.rows.append(Row())
    with pytest.raises((ValueError, AssertionError), match=str(COUNT)):
        key.use()


@dataclasses.dataclass
class Limited(Order):
    def __post_init__(self):
        at_most_count(self.rows)


class Guarded(Order):
    rows = property(
        lambda self: self.kept, lambda self, rows: setattr(self, "kept", at_most_count(rows))
    )


Short = dataclasses.make_dataclass(
    "Short", [("rows", Annotated[list[Line], msgspec.Meta(max_length=COUNT)])]
)


@pytest.mark.parametrize("kind", [Limited, Guarded, Short])
def test_a_dataclass_with_a_rule_about_all_items_sees_all_of_them(kind):
    key = Key(kind, {"rows": rows()})
    key.value.rows.append(Line(0, None))
    with pytest.raises((ValueError, AssertionError), match=str(COUNT)):
        key.use()


@pytest.mark.parametrize("user_code", ["field", "item", "post init", "enum"])
def test_a_validator_sees_an_unchanged_item_again(user_code):
    expired = set()

    def require_valid(count):
        assert count not in expired, "expired"
        return count

    class Level(enum.IntEnum):
        LOW = 0

        @classmethod
        def _missing_(cls, count):
            level = int.__new__(cls, count)
            level._name_, level._value_ = "OTHER", require_valid(count)
            return level

    count = Annotated[int, pydantic.AfterValidator(require_valid)]
    model = pydantic.create_model("Item", count=(count, ...), note=(str, ...))
    item = {
        "post init": type("Valid", (Line,), {"__post_init__": lambda x: require_valid(x.count)}),
        "enum": dataclasses.make_dataclass("Leveled", [("count", Level), ("note", str)]),
    }.get(user_code, model)
    outer = dataclasses.make_dataclass("Outer", [("rows", list[item])])
    key = Key(with_rows(list[item]) if user_code == "field" else outer, {"rows": rows()})
    expired.add(300)
    key.value.rows[0].note = "changed"
    with pytest.raises((ValueError, AssertionError), match=r"expired|enum value 300"):
        key.use()


def test_items_that_have_passed_in_one_field_are_checked_in_another():
    positive = pydantic.create_model("Positive", __base__=Row, count=(pydantic.PositiveInt, ...))
    kind = pydantic.create_model("Two", free=(list[Row], ...), positive=(list[positive], ...))
    key = Key(kind, {"free": rows(), "positive": []})
    key.value.positive = key.value.free.copy()
    with pytest.raises(ValueError, match="greater than 0"):
        key.use()


def test_a_key_that_collides_with_a_checked_one_is_refused():
    key = Key(Table, table())
    key.value.by_number["7"] = key.value.by_number[7]
    key.value.count += 1
    with pytest.raises(ValueError, match="two keys"):
        key.use()


def test_an_item_that_differs_from_its_load_is_loaded_again():
    key = Key(Table, table())
    key.value.rows[300].hidden = 0
    key.use()
    key.value.count += 1
    key.use()
    assert sum(key.loads) > len(key.saved) / 50


def test_an_item_whose_equality_ignores_a_secret_is_checked_again():
    key = Key(Order, {"rows": rows()})
    key.value.rows[300].note = Login(password="x")
    for _ in range(2):
        with pytest.raises(ValueError, match="asterisks"):
            key.use()


def test_a_field_that_is_loaded_from_a_list_sees_all_of_it(caplog):
    path = pydantic.AliasPath("rows", 0, "count")
    first = (int, pydantic.Field(0, validation_alias=path))
    key = Key(pydantic.create_model("First", __base__=Table, first=first), table())
    key.value.rows[-1].count += 1
    key.use()
    assert (key.loads, caplog.text) == ([len(key.saved)], "")


def test_an_item_that_the_load_omits_is_named(caplog):
    key = Key(with_rows(list[pydantic.OnErrorOmit[Row]]), table())
    key.value.rows[-1].count = -1
    key.use()
    assert f"field=value['rows'][{COUNT - 1}] " in caplog.text
    assert key.loads[-1] == len(key.saved)


def test_a_value_with_infinity_is_loaded_whole(caplog):
    key = Key(Order, {"rows": rows()})
    key.value.rows[7].note = math.inf
    key.use()
    assert (key.codec.decode(key.saved), caplog.text) == (key.value, "")


def test_a_value_without_bounds_has_no_digest():
    cycle, shared = [], list(range(1000))
    cycle += [cycle, cycle]
    assert digest_of(cycle, 10_000) is digest_of([shared] * 1000, 10_000) is None
    assert digest_of([shared] * 9, 10_000) == digest_of([shared.copy()] * 9, 10_000) is not None


@pytest.mark.parametrize("keep_unknown", [True, False])
async def test_a_row_in_another_spelling_is_not_written_again(used, keep_unknown):
    row = r'{"7":["\u00e9",1e-07]}'  # as 0.18.0 wrote a value with integer keys
    options = {"type": dict[int, tuple[str, float]], "keep_unknown": keep_unknown}
    async with used(**options) as stored:
        await stored.save()
    used.sql(f"UPDATE shard_state SET value = '{row}'")  # noqa: S608
    async with used(**options) as stored:
        await stored.save()
        assert used.sql("SELECT value, version FROM shard_state") == [(row, 1)]
        stored.value[7] = ("é", 1.0)
    assert used.sql("SELECT value FROM shard_state") == [('{"7":["é",1.0]}',)]


def test_a_serializer_with_other_bytes_each_time_causes_no_second_write():
    salts = itertools.count()
    salted = Annotated[
        str,
        pydantic.PlainSerializer(lambda text: f"{next(salts)}:{text}"),
        pydantic.AfterValidator(lambda text: text.partition(":")[2]),
    ]
    typed = TypedJson(pydantic.create_model("Sealed", __base__=Table, text=(salted, "")))
    value = typed.decode(json.dumps(table()).encode())
    codec, snapshot = typed.for_key(value, None)
    codec.check(value, snapshot)
    assert codec.is_same_value(codec.encode(value), snapshot)


@pytest.mark.heavy
@pytest.mark.parametrize("unknown", [{}, {"later": 1}])
@pytest.mark.parametrize("is_changed", [False, True])
def test_a_serializer_that_adds_the_time_causes_no_write_as_time_passes(unknown, is_changed):
    now_s = 0
    signed = Annotated[
        str,
        pydantic.PlainSerializer(lambda text: f"{now_s}:{text}"),
        pydantic.AfterValidator(lambda text: text.partition(":")[2]),
    ]
    kind = pydantic.create_model("Signed", __base__=Table, text=(signed, ""))
    key = Key(kind, table() | {"text": "0:a"} | unknown)
    key.value.count += is_changed
    key.use()
    saved = key.saved
    for _ in range(3):
        now_s += 1
        key.use()
    assert key.saved == saved


@dataclasses.dataclass
class Tree:
    children: list[Tree]


def test_a_part_that_becomes_the_whole_value_does_not_inherit_its_unknown_fields():
    key = Key(Tree, {"children": [], "later": 1})
    key.value.children.append(Tree([]))
    key.use()
    assert json.loads(key.saved) == {"children": [{"children": []}], "later": 1}
    (key.value,) = key.value.children
    key.use()
    assert json.loads(key.saved) == {"children": []}


# Plain values


@pytest.mark.parametrize(
    ("part", "form", "path"),
    [
        (DAY, "2026-01-02", ""),
        (decimal.Decimal("1.10"), "1.10", ""),
        ({1}, [1], ""),
        ({7: math.inf, 8: 2**70}, {"7": math.inf, "8": 2**70}, "[7]"),
    ],
)
def test_one_part_that_json_lacks_is_converted_and_named_alone(
    part, form, path, caplog, monkeypatch
):
    value, calls, convert = {"rows": rows()}, [], json_values._json_form
    monkeypatch.setattr(json_values, "_json_form", lambda *args: calls.append(1) or convert(*args))
    expected = copy.deepcopy(value)
    value["rows"][300]["note"], expected["rows"][300]["note"] = part, form
    assert json.loads(PlainJson().encode(value)) == expected
    assert f"field=value['rows'][300]['note']{path} " in caplog.text
    assert len(calls) < COUNT / 4
    assert value["rows"][300]["note"] is part


@pytest.mark.parametrize("box_count", [0, 100])
@pytest.mark.parametrize(
    "part", [{DAY: 0, "2026-01-02": 1}, Box({DAY: 0, "2026-01-02": 1}), Login(password="x")]
)
def test_one_wrong_part_of_a_plain_value_is_refused(part, box_count):
    value, codec = [*rows(), *[Box(0)] * box_count, collections.deque([part])], PlainJson()
    with pytest.raises(ValueError, match=r"two keys|asterisks"):
        codec.check(value, codec.encode(value))


def test_an_ordered_dict_beside_a_date_keeps_its_order():
    recent = collections.OrderedDict(a=1, b=2)
    recent.move_to_end("a")
    assert json_values.encode([DAY, [recent]]) == b'["2026-01-02",[{"b":2,"a":1}]]'
