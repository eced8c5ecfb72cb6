"""What a `SqlStore` saves and loads for each kind of value."""

import collections
import copyreg
import dataclasses
import datetime as dt
import decimal
import enum
import math
import threading
import uuid
from typing import Annotated

import msgspec
import pydantic
import pytest
from cryptography.fernet import Fernet

from shard_coordinator import SqlStore
from shard_coordinator.codec import json_values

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
        ({}, lambda value: value.update(a={"7": 20, 7: 1}), r"value\['a'\]\[7\]: two keys"),
        ({}, lambda value: value.update(a=Login(password="x")), r"\['password'\].*secret"),
        ({"type": Model}, lambda value: value.days.update({"7": DAY, 7: DAY}), "two keys"),
        ({}, lambda value: value.update(itself=value), "RecursionError"),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer")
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
        ({"other": {"a": ["**********", 1.5]}}, None),
        ({"other": {"a": (1, 2)}}, "value['other']['a']"),
        ({"other": {"a": Plain()}}, "value['other']['a']"),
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


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_change_to_only_an_excluded_field_is_named(used, is_awaited, caplog):
    async with used(type=Account) as stored:
        stored.value.other = {str(number): DAY for number in range(100)}  # uses up no warnings
        await stored.save()
        stored.value.hidden = "x"
        if is_awaited:
            await stored.save()
    assert "field=value['hidden']" in caplog.text
    assert len(caplog.records) < 30


class Tenant(pydantic.BaseModel):
    key: pydantic.SecretStr = pydantic.Field(default_factory=lambda: pydantic.SecretStr("new"))


@pytest.mark.parametrize(
    "options",
    [
        {"type": Tenant},
        {
            "default": Tenant(),
            "encode": Tenant.model_dump_json,
            "decode": Tenant.model_validate_json,
        },
    ],
)
async def test_a_secret_of_a_default_never_becomes_its_mask(used, options):
    async with used(**options) as stored:
        secret = stored.value.key.get_secret_value()
        with pytest.raises(ValueError, match="asterisks"):
            await stored.save()
    assert (secret, used.sql("SELECT value FROM shard_state")) == ("new", [])


async def test_a_row_with_a_secret_can_be_read_and_is_never_masked(used):
    async with used() as stored:
        stored.value["key"] = "first"
    async with used(type=Tenant) as stored:
        assert stored.value.key.get_secret_value() == "first"
        stored.value.key = pydantic.SecretStr("second")
        with pytest.raises(ValueError, match=r"value\['key'\]"):
            await stored.save()
    assert used.sql("SELECT value FROM shard_state") == [('{"key":"first"}',)]


@pytest.mark.parametrize("repair", ["delete", "edit"])
async def test_a_row_that_does_not_fit_the_type_stays_until_it_is_repaired(used, repair):
    async with used() as stored:
        stored.value["ratio"] = "high"
    with pytest.raises(ValueError, match="cannot be read"):
        async with used(type=Plain):
            pytest.fail("the block began")
    async with used(type=Plain, allow_unreadable=True) as stored:
        with pytest.raises(ValueError, match="cannot be read"):
            stored.value = Plain()
        with pytest.raises(ValueError, match=r"key 'k' cannot be read.*\$.ratio"):
            _ = stored.value
        for call in (stored.save, stored.reload):
            with pytest.raises(ValueError, match="cannot be read"):
                await call()
    assert used.sql("SELECT value FROM shard_state") == [('{"ratio":"high"}',)]
    async with used(type=Plain, allow_unreadable=True) as stored:
        if repair == "delete":
            await stored.delete()
        else:
            used.sql("UPDATE shard_state SET value = '{}'")
            await stored.reload()
        assert stored.value == Plain()
    async with used(type=Plain) as stored:
        assert stored.value == Plain()


FERNET = Fernet(Fernet.generate_key())


class Sealed(pydantic.BaseModel):
    text: Annotated[
        str,
        pydantic.PlainSerializer(lambda text: FERNET.encrypt(text.encode()).decode()),
        pydantic.AfterValidator(lambda token: FERNET.decrypt(token).decode()),
    ] = ""


ENCRYPTED = {
    "encode": lambda value: FERNET.encrypt(json_values.encode(value)),
    "decode": lambda token: json_values.decode(FERNET.decrypt(token)),
}


@pytest.mark.parametrize(
    ("options", "values"),
    [
        (ENCRYPTED, [{"a": 1, "b": 1}, {"b": 1, "a": 1}, {"b": True, "a": 1}, [math.nan]]),
        ({"type": Sealed}, [Sealed.model_construct(text=text) for text in "ab"]),
    ],
)
async def test_an_encrypted_value_is_written_once_for_each_change(used, options, values, caplog):
    async with used(**options) as stored:
        for version, stored.value in enumerate(values, start=1):
            await stored.save()
            await stored.save()
            assert used.sql("SELECT version FROM shard_state") == [(version,)]
        await stored.delete()
    assert (used.sql("SELECT * FROM shard_state"), caplog.text) == ([], "")


async def test_an_encrypted_value_whose_loads_differ_is_written_once_for_each_change(used):
    class Text:
        def __init__(self, text=b""):
            self.text, self.load_id = text, uuid.uuid4()

    options = {
        "default": Text,
        "encode": lambda one: FERNET.encrypt(one.text),
        "decode": lambda token: Text(FERNET.decrypt(token)),
    }
    async with used(**options) as stored:
        for stored.value.text in (b"a", b"a", b"b", b"a"):
            await stored.save()
    async with used(**options) as stored:
        assert stored.value.text == b"a"
    assert used.sql("SELECT version FROM shard_state") == [(3,)]


async def test_a_change_that_only_encode_sees_is_saved(used):
    class Text:
        def __init__(self, text=""):
            self.text = text

        def __getstate__(self):
            return {}

    async with used(default=Text, encode=lambda one: one.text, decode=Text) as stored:
        stored.value.text = "a"
    assert used.sql("SELECT value FROM shard_state") == [('"a"',)]


async def test_an_encrypted_value_that_cannot_be_compared_gets_a_remedy(used, caplog, monkeypatch):
    options = {
        "default": memoryview(b""),
        "encode": lambda view: FERNET.encrypt(bytes(view)),
        "decode": lambda token: memoryview(FERNET.decrypt(token)),
    }
    async with used(**options) as stored:
        stored.value = memoryview(b"a")
        await stored.save()
        assert "copyreg.pickle" in caplog.text
        monkeypatch.setitem(copyreg.dispatch_table, memoryview, lambda v: (memoryview, (bytes(v),)))
        versions = used.sql("SELECT version FROM shard_state")
        await stored.save()
    assert used.sql("SELECT version FROM shard_state") == versions


@pytest.mark.parametrize(
    ("value", "loaded", "path"),
    [
        ({7: 0, None: 1}, {"7": 0, "null": 1}, "value['a'][7]"),
        ((1, 2), [1, 2], "value['a']"),
        (collections.Counter("aa"), {"a": 2}, None),
        ([DAY, DAY], ["2026-01-02"] * 2, "value['a'][0]"),
        (Model(), {"days": {}, "ratio": 0.0, "added_later": "new"}, "value['a']"),
        (Plain({1: DAY}), {"days": {"1": "2026-01-02"}, "ratio": 0, "added_later": "new"}, "value"),
        ({1}, [1], "value['a']"),
        (collections.deque([decimal.Decimal("1.5")]), ["1.5"], "value['a']"),
        ([uuid.UUID(int=0), 2**70, Size.SMALL], [str(uuid.UUID(int=0)), 2**70, "small"], "value"),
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
