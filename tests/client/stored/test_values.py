"""What a `SqlStore` saves and loads for each kind of value."""

import collections
import contextlib
import dataclasses
import datetime as dt
import decimal
import enum
import math
import sqlite3
import threading
import uuid

import msgspec
import pydantic
import pytest

from shard_coordinator import FencedOut, Misdirected, SqlStore
from shard_coordinator.stored import json_values
from tests.client.handles import running_shard

DAY = dt.date(2026, 1, 2)
Size = enum.Enum("Size", {"SMALL": "small"})


@dataclasses.dataclass
class Plain:
    days: dict[int, dt.date] = dataclasses.field(default_factory=dict)
    ratio: float = 0.0
    added_later: str = "new"


class Compact(msgspec.Struct):
    days: dict[int, dt.date] = {}
    ratio: float = 0.0
    added_later: str = "new"


class Model(pydantic.BaseModel):
    days: dict[int, dt.date] = pydantic.Field({}, alias="Days")
    ratio: float = 0.0
    added_later: str = "new"


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr = pydantic.SecretStr("")


@pytest.fixture
def used(tmp_path):
    """Return a function that uses the key "k" in a new store. Its `sql` runs a statement."""

    @contextlib.asynccontextmanager
    async def use(**options):
        store, shard = SqlStore(tmp_path / "db", timeout_s=120, **options), running_shard().shard
        async with store.open(shard), store.use(shard, "k") as stored:
            yield stored

    def sql(statement):
        with contextlib.closing(sqlite3.connect(tmp_path / "db")) as database, database:
            return database.execute(statement).fetchall()

    use.sql = sql
    return use


@pytest.mark.parametrize("kind", [Plain, Compact, Model])
async def test_a_typed_value_comes_back_as_it_was_and_gets_new_fields(used, kind, caplog):
    async with used(type=kind) as stored:
        assert stored.value == kind()
        stored.value.days[7], stored.value.ratio = DAY, math.inf
    used.sql("UPDATE shard_state SET value = replace(value, ',\"added_later\":\"new\"', '')")
    assert used.sql("SELECT value FROM shard_state") == [
        ('{"days":{"7":"2026-01-02"},"ratio":Infinity}',)
    ]
    async with used(type=kind) as stored:
        assert type(stored.value) is kind
        assert (stored.value.days, stored.value.ratio) == ({7: DAY}, math.inf)
        assert stored.value.added_later == "new"
    assert not caplog.records


@pytest.mark.parametrize(
    ("kind", "default", "value"),
    [
        (dict[int, Model], dict, {1: Model(Days={2: DAY})}),
        (set[uuid.UUID], set, {uuid.uuid4()}),
        (list[tuple[decimal.Decimal, bytes]], [], [(decimal.Decimal("1.10"), b"\xff")]),
        (dt.datetime | None, None, dt.datetime(2026, 1, 2, 3, tzinfo=dt.UTC)),
        (Plain, {"ratio": 1.0}, Plain(added_later="\ud800")),
    ],
)
async def test_a_type_can_be_an_annotation(used, kind, default, value):
    async with used(type=kind, default=default) as stored:
        stored.value = value
    async with used(type=kind, default=default) as stored:
        assert stored.value == value


@pytest.mark.parametrize(
    ("options", "spoil", "message"),
    [
        ({"type": Plain}, lambda value: setattr(value, "ratio", "high"), r"\$.ratio"),
        ({"type": Login}, lambda v: setattr(v, "password", pydantic.SecretStr("x")), "secret"),
        ({}, lambda value: value.update(a=[threading.Lock()]), r"value\['a'\]\[0\]: a lock"),
        ({}, lambda value: value.update({(1, 2): 0}), "a tuple cannot be a key"),
        ({}, lambda value: value.update(itself=value), "RecursionError"),
    ],
)
async def test_a_value_that_could_not_be_loaded_again_is_not_written(used, options, spoil, message):
    with pytest.raises(Exception, match=message):  # noqa: PT012
        async with used(**options) as stored:
            await stored.save()
            before = used.sql("SELECT * FROM shard_state")
            spoil(stored.value)
            await stored.save()
    assert used.sql("SELECT * FROM shard_state") == before


class Account(pydantic.BaseModel):
    id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    hidden: str = pydantic.Field("", exclude=True)
    other: dict = {}


@pydantic.dataclasses.dataclass
class Checked:
    items: list[int] = pydantic.Field(default_factory=list)


@pytest.mark.parametrize(
    ("change", "path"),
    [
        ({"hidden": "x"}, "value['hidden']"),
        ({"other": {"day": DAY}}, "value['other']['day']"),
        ({"other": {7: 0}}, "value['other'][7]"),
        ({"other": {"a": ("**********", 1.5)}}, None),
    ],
)
async def test_a_typed_field_that_would_not_come_back_is_named(used, change, path, caplog):
    async with used(type=Account) as stored:
        stored.value = Account(**change)
    assert f"value_not_fully_saved field={path} " in caplog.text if path else not caplog.text


async def test_a_reload_does_not_take_a_new_fields_default_for_an_edit(used):
    async with used() as stored:
        await stored.save()
    async with used(type=Checked) as stored:
        assert stored.value.items == []
    async with used(type=Account) as stored:
        stored.value.other["a"] = 1
        for _ in range(2):
            await stored.reload()
            assert stored.value.other == {"a": 1}
            await stored.save()
            stored.value.id = uuid.uuid4()


async def test_a_key_that_two_shards_may_hold_is_saved_at_the_end_of_each_block(tmp_path):
    async def add(shard, key):
        async with store.use(shard, key) as counter:
            counter.value += 1
            return counter.value

    store = SqlStore(tmp_path / "db", default=0, timeout_s=120, save_within_s=600)
    ann, bob = running_shard(epoch=1), running_shard(epoch=2)
    ann.state.key, bob.state.key = "ann", "bob"
    async with store.open(ann.shard, shard_count=9), store.open(bob.shard, shard_count=9):
        for key in ("ann-cart", "cart_ann", "users/ann/cart"):
            assert await add(ann.shard, key) == 1
        for key in ("anna", "hann-cart"):
            with pytest.raises(Misdirected):
                await add(ann.shard, key)
        assert [await add(one.shard, "dm:ann:bob") for one in (ann, bob)] == [1, 2]
        with pytest.raises(FencedOut):
            await add(ann.shard, "dm:ann:bob")
        assert await add(ann.shard, "dm:ann:bob") == 3


async def test_a_row_that_does_not_fit_the_type_is_an_error_and_stays(used):
    async with used() as stored:
        stored.value["ratio"] = "high"
    with pytest.raises(ValueError, match=r"key 'k' cannot be read.*\$.ratio"):
        await used(type=Plain).__aenter__()
    assert used.sql("SELECT value FROM shard_state") == [('{"ratio":"high"}',)]


@pytest.mark.parametrize(
    ("value", "loaded", "path"),
    [
        ({7: 0, None: 1}, {"7": 0, "null": 1}, "value['a'][7]"),
        ({"7": 0, 7: 1}, {"7": 1}, "value['a'][7]"),
        ([DAY, DAY], ["2026-01-02"] * 2, "value['a'][0]"),
        (Model(), {"days": {}, "ratio": 0.0, "added_later": "new"}, "value['a']"),
        (Plain({1: DAY}), {"days": {"1": "2026-01-02"}, "ratio": 0, "added_later": "new"}, "value"),
        ({1}, [1], "value['a']"),
        (collections.deque([decimal.Decimal("1.5")]), ["1.5"], "value['a']"),
        ([uuid.UUID(int=0), 2**70, Size.SMALL], [str(uuid.UUID(int=0)), 2**70, "small"], None),
    ],
)
async def test_without_a_type_a_value_is_saved_in_its_json_form(used, value, loaded, path, caplog):
    async with used() as stored:
        stored.value["a"] = value
        await stored.save()
        warnings = len(caplog.records)
        stored.value["b"] = 1
    assert len(caplog.records) == warnings
    assert f"field={path}" in caplog.text if path else not warnings
    async with used() as stored:
        assert stored.value["a"] == loaded


def test_nan_null_and_subclasses_are_kept():
    assert json_values.encode([None, math.nan]) == b"[null,NaN]"
    assert json_values.encode([None, collections.Counter("aa")]) == b'[null,{"a":2}]'
    mixed = [math.inf, (Size.SMALL,), uuid.UUID(int=0), collections.Counter("aa")]
    assert (
        json_values.encode(mixed) == b'[Infinity,["small"],"%s",{"a":2}]' % str(mixed[2]).encode()
    )


@pytest.mark.parametrize(
    ("encode", "decode", "text"),
    [
        (bytes, bytearray, '{"$base64":"/wA="}'),
        (bytearray.hex, bytearray.fromhex, '"ff00"'),
        (list, bytearray, "[255,0]"),
    ],
)
async def test_encode_and_decode_store_any_value(used, encode, decode, text):
    options = {"default": bytearray, "encode": encode, "decode": decode}
    async with used(**options) as stored:
        stored.value += b"\xff\0"
    assert used.sql("SELECT value FROM shard_state") == [(text,)]
    async with used(**options) as stored:
        assert stored.value == bytearray(b"\xff\0")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"table": "a; DROP"}, "table must be"),
        ({"default": {"a": {1}}}, r"not JSON serializable: value\['a'\] is a set"),
        ({"type": dataclasses.make_dataclass("Needs", [("name", str)])}, "pass a `default`"),
        ({"type": Plain, "default": 5}, "pass a `default`"),
        ({"type": threading.Thread}, "pass a `default`"),
        ({"type": Plain, "decode": dict}, "either `type`"),
        ({"encode": bytes}, "needs a `decode`"),
        ({"max_bytes": 0}, "max_bytes must be above 0"),
    ],
)
def test_wrong_options_are_explained(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        SqlStore("counts.db", **options)
