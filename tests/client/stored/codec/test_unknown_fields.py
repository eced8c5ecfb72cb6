"""A write keeps the fields of a row that the store's type does not declare."""

import copy
import dataclasses
import datetime as dt
import json
import runpy
from typing import Annotated

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from shard_coordinator.codec.typed_json import TypedJson
from tests.asgi.examples import write_examples
from tests.client.stored.codec.places import PLACES


@dataclasses.dataclass(frozen=True)
class Item:
    sku: str
    count: int = 1


class StructItem(msgspec.Struct, tag=True):
    sku: str
    count: int = 1


class ModelItem(pydantic.BaseModel):
    sku: str
    count: int = 1


class DictItem(TypedDict):
    sku: str
    count: int


A, B = ({"sku": sku, "count": 1, "note": sku.upper()} for sku in "ab")


def rewritten(kind, row, *changes):
    """Return the row after the changes, with a snapshot after each. A change may return a value."""
    typed, text = TypedJson(kind), json.dumps(row).encode()
    value = typed.decode(text)
    codec, snapshot = typed.for_key(value, text)
    for change in changes:
        value = change(value) or value
        snapshot = codec.encode(value)
        assert typed.decode(snapshot) == value
    return json.loads(snapshot)


async def test_a_rollback_keeps_a_new_field_until_the_key_is_deleted(used):
    async with used() as stored:
        stored.value = A
    async with used(type=Item, default=Item("")) as stored:
        stored.value = dataclasses.replace(stored.value, count=2)
        await stored.save()
        assert used.sql("SELECT value FROM shard_state") == [('{"sku":"a","count":2,"note":"A"}',)]
        await stored.delete()
        await stored.save()
        assert used.sql("SELECT value FROM shard_state") == [('{"sku":"","count":1}',)]


@pytest.mark.parametrize("kind", [Item, StructItem, ModelItem, DictItem])
@pytest.mark.parametrize(
    ("change", "notes"),
    [
        (lambda items, _new: items[::-1], ["B", "A"]),
        (lambda items, _new: copy.deepcopy(items)[1:], ["B"]),
        (lambda items, new: [new(sku="c", count=1), *items], [None, "A", "B"]),
        (lambda items, new: [items[1], new(sku="a", count=2)], ["B", None]),
        (lambda items, new: [items[1], new(sku="a", count=1)], ["B", None]),
        (lambda items, new: [new(sku="c", count=1), items[1]], [None, "B"]),
    ],
    ids=["reversed", "copied", "inserted", "similar item", "equal item", "other item"],
)
def test_fields_stay_with_their_item(kind, change, notes, caplog):
    row = rewritten(list[kind], [A, B], lambda items: change(items, kind))
    assert [item.get("note") for item in row] == notes
    assert ("unknown_fields_dropped field=value[0]" in caplog.text) == ("A" not in notes)


def test_a_copy_of_one_of_two_equal_items_gets_the_fields_of_neither(caplog):
    row = rewritten(list[Item], [A, A | {"note": "B"}], lambda items: copy.deepcopy(items)[1:])
    assert row == [{"sku": "a", "count": 1}]
    assert "unknown_fields_dropped" in caplog.text


@pytest.mark.parametrize("kind", [Item, StructItem, ModelItem, DictItem])
@pytest.mark.parametrize(("key", "count", "note"), [("a", 1, "A"), ("a", 2, None), ("b", 1, None)])
def test_only_an_equal_record_in_the_same_place_inherits(kind, key, count, note, caplog):
    row = rewritten(dict[str, kind], {"a": A}, lambda _old: {key: kind(sku="a", count=count)})
    assert row[key].get("note") == note
    assert ("unknown_fields_dropped field=value['a'] found='note'" in caplog.text) == (not note)


@pytest.mark.parametrize(("carry", "note"), [(copy.copy, None), (lambda item: item, "A")])
def test_in_another_record_only_the_same_objects_keep_their_fields(carry, note):
    order = dataclasses.make_dataclass("Order", [("number", int), ("item", Item)])
    row = {"o": {"number": 1, "item": A}}
    row = rewritten(dict[str, order], row, lambda old: {"o": order(2, carry(old["o"].item))})
    assert row["o"]["item"].get("note") == note


@pytest.mark.parametrize("place", ["whole", "list", "dict", "tuple", "struct", "tagged arrays"])
def test_an_equal_copy_inherits_although_nothing_else_has_changed(place):
    kind, around = PLACES[place](ModelItem)
    outer = dataclasses.make_dataclass("Outer", [("inner", kind)])
    row = json.loads(TypedJson(outer).encode(outer(around(ModelItem(sku="a")))))
    row = json.loads(json.dumps(row).replace('"sku"', '"note": "A", "sku"'))
    item = ModelItem(sku="a")
    row = rewritten(
        outer,
        row,
        lambda value: setattr(value, "inner", around(item)),
        lambda _value: setattr(item, "count", 2),
    )
    assert '"count": 2, "note": "A"' in json.dumps(row)


def test_each_kept_name_is_logged_once(caplog):
    typed = TypedJson(dict[str, Item])
    for key in "xy":
        text = json.dumps({key: A, key * 2: B}).encode()
        typed.for_key(typed.decode(text), text)
    (message,) = caplog.messages
    assert message.startswith("unknown_fields_kept field=value found='Item.note'")


async def test_without_keep_unknown_a_write_erases_them(used, caplog):
    async with used() as stored:
        stored.value = [A]
    async with used(type=list[Item], keep_unknown=False) as stored:
        await stored.save()
    assert used.sql("SELECT value FROM shard_state") == [('[{"sku":"a","count":1}]',)]
    assert not caplog.text


@pytest.mark.parametrize(
    ("key", "note"),
    [(dt.timedelta, "A"), (Annotated[str, pydantic.AfterValidator(str.lower)], None)],
)
def test_fields_below_a_converted_key_are_kept_or_named(key, note, caplog):
    (item,) = rewritten(pydantic.RootModel[dict[key, Item]], {"PT1H": A}).values()
    assert item.get("note") == note
    assert ("unknown_fields_dropped" in caplog.text) == (note is None)


def test_aliases_and_computed_fields_are_not_unknown():
    class Order(pydantic.BaseModel):
        item: Item = pydantic.Field(validation_alias=pydantic.AliasChoices("item", "article"))

        @pydantic.computed_field
        def total(self) -> int:
            return self.item.count

    assert rewritten(Order, {"article": A, "total": 9, "later": 1}) == {"item": A, "later": 1}


def test_fields_move_with_their_record_and_do_not_return_after_its_removal():
    row = rewritten(
        dict[int, Item],
        {"1": A, "2": B},
        lambda items: {1: Item("new"), 3: items[1]},
        lambda items: items | {2: Item("b")},
    )
    assert {key: item.get("note") for key, item in row.items()} == {"1": None, "2": None, "3": "A"}


class Sorted(pydantic.RootModel):
    root: Annotated[
        list[ModelItem], pydantic.AfterValidator(lambda items: sorted(items, key=str, reverse=True))
    ]


@pytest.mark.parametrize("kind", [Sorted, frozenset[Item]])
def test_fields_stay_with_items_that_the_load_reorders(kind):
    items = [{"sku": sku, "count": 1, "note": sku} for sku in "abcdefg"]
    assert sorted(rewritten(kind, items), key=str) == items


def test_a_struct_that_is_an_array_keeps_its_further_items():
    point = msgspec.defstruct("Point", [("x", int)], array_like=True, tag=True)
    assert rewritten(point, ["Point", 1, 2], lambda _old: point(5)) == ["Point", 5, 2]


class Aliased(pydantic.BaseModel):
    title: str = pydantic.Field(validation_alias=pydantic.AliasChoices("name", "title"))


class Migrated(pydantic.BaseModel):
    title: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return data | {"title": data["name"]} if "name" in data else data


@pytest.mark.parametrize("kind", [Aliased, Migrated])
def test_a_former_name_does_not_stay_to_override_the_new_one(kind):
    row = rewritten(kind, {"name": "old", "later": 1}, lambda value: setattr(value, "title", "new"))
    assert row == {"title": "new", "later": 1}


def test_what_the_program_removes_stays_removed():
    class Open(pydantic.BaseModel, extra="allow"):
        gone: Annotated[None, pydantic.BeforeValidator(lambda _: None)] = pydantic.Field(
            None, exclude=True
        )

    assert rewritten(Open, {"a": 1, "gone": 2}, lambda value: delattr(value, "a")) == {}
    sparse = msgspec.defstruct("Sparse", [("a", int, 0)], omit_defaults=True, rename="upper")
    assert rewritten(sparse, {"A": 1, "B": 2}, lambda _old: sparse()) == {"B": 2}


async def test_the_guides_example_renames_and_removes_a_field(used, tmp_path, caplog):
    write_examples("docs/web/stored.md", tmp_path)
    profile = runpy.run_path(tmp_path / "profiles.py")["Profile"]
    async with used() as stored:
        stored.value = {"name": "Ann", "fax": "1", "later": 2}
    async with used(type=profile) as stored:
        await stored.save()
    assert used.sql("SELECT value FROM shard_state") == [('{"full_name":"Ann","later":2}',)]
    (message,) = caplog.messages
    assert "Profile.later" in message


@pytest.mark.parametrize("library", ["dataclasses", "pydantic"])
async def test_the_guides_rename_loses_no_save_among_old_and_new_workers(used, tmp_path, library):
    names = ["name", "name", "full_name"]
    releases = [dataclasses.make_dataclass("Profile", [("name", str, "")])]
    if library == "pydantic":
        field = pydantic.Field("", validation_alias=pydantic.AliasChoices("full_name", "name"))
        releases += [pydantic.create_model("Profile", **{name: (str, field)}) for name in names[1:]]
    else:
        write_examples("docs/web/stored.md", tmp_path)
        example = runpy.run_path(tmp_path / "profiles.py")
        releases += [example["InterimProfile"], example["Profile"]]
    saved = ""
    for release, text in zip([0, 1, 0, 1, 2, 1, 2, 1], [*"abcde", "", *"fg"], strict=True):
        async with used(type=releases[release]) as stored:
            assert getattr(stored.value, names[release]) == saved
            setattr(stored.value, names[release], text)
            await stored.save()
        saved = text


def test_a_row_that_cannot_be_saved_can_still_be_read():
    model = pydantic.create_model("User", token=(str, pydantic.Field(exclude=True)))
    typed, text = TypedJson(model), b'{"token":"a","later":1}'
    value = typed.decode(text)
    codec, snapshot = typed.for_key(value, text)
    with pytest.raises(ValueError, match="token"):
        codec.check(value, snapshot)


def test_a_new_record_that_reuses_a_value_of_the_old_one_inherits_nothing():
    card = dataclasses.make_dataclass("Card", [("number", str), ("holder", str)])
    row = rewritten(
        dict[str, card],
        {"card": {"number": "1111", "holder": "acme", "verified": True}},
        lambda old: {"card": card("2222", old["card"].holder)},
    )
    assert row == {"card": {"number": "2222", "holder": "acme"}}
