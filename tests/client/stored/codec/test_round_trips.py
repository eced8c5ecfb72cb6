"""For random types and values: a saved value loads as an equal one, or the user is told where not.

A generated value has at most one *flaw*, which is a part that cannot come back. Set SEEDS for more.
"""

import dataclasses
import datetime as dt
import decimal
import enum
import json
import math
import os
import random
import uuid
from typing import Annotated, Any

import msgspec
import pydantic
import pytest

from shard_coordinator.codec.value_options import codec_and_default

SEEDS = range(int(os.environ.get("SEEDS", "100")))
DAY, ID = dt.date(2026, 1, 2), uuid.UUID(int=7)
Colour = enum.Enum("Colour", "RED GREEN")

JSON_LEAVES = {
    int: [0, -1, 2**53 + 1, 2**70],
    float: [0.1, -0.0, 1e300, 5e-324, math.inf],
    str: ["", "é😀", "\0'\"\\", "**********", "null", "7"],
    bool: [True, False],
    int | None: [None, 1],
}
TYPED_LEAVES = JSON_LEAVES | {
    dt.date: [DAY],
    dt.datetime: [dt.datetime(2026, 1, 2, 3, 4, 5, 6, dt.timezone(dt.timedelta(hours=-3)))],
    dt.timedelta: [dt.timedelta(-1, 2, 3)],
    decimal.Decimal: [decimal.Decimal("1.10"), decimal.Decimal("1e-30")],
    uuid.UUID: [ID],
    Colour: list(Colour),
    bytes: [b"", b"abc"],
    frozenset[int]: [frozenset(), frozenset({1, 9})],
    tuple[int, str]: [(1, "a")],
}


@dataclasses.dataclass
class Base:
    number: int = 0


@dataclasses.dataclass
class Derived(Base):
    pass


class Hidden(pydantic.BaseModel):
    excluded: Annotated[int, pydantic.Field(exclude=True)] = 0
    _private: int = 0


class Secret(pydantic.BaseModel):
    keys: list[pydantic.SecretStr]


class SecretKeys(pydantic.BaseModel):
    quotas: dict[pydantic.SecretStr, int]


def with_private_attribute():
    model = Hidden()
    model._private = 1
    return model


# The annotation, the part, and whether its row would be wrong.
FLAWS = [
    *((Any, part, False) for part in (DAY, ID, Colour.RED, (1,), {1}, {1: 2}, b"a", Base())),
    (Base, Derived(), False),
    (Hidden, Hidden(excluded=1), False),
    (Hidden, with_private_attribute(), False),
    (Secret, Secret(keys=["key"]), True),
    (SecretKeys, SecretKeys(quotas={"key": 1}), True),
    (Any, Secret(keys=["key"]), True),
    (Any, {"1": 20, 1: 1}, True),
    (Any, {str(ID): 20, ID: 1}, True),
]

RECORDS = {
    "dataclass": lambda fields: dataclasses.make_dataclass("Record", fields.items()),
    "msgspec": lambda fields: msgspec.defstruct("Record", list(fields.items())),
    "pydantic": lambda fields: pydantic.create_model(
        "Record", **{name: (kind, ...) for name, kind in fields.items()}
    ),
    "json": lambda _fields: dict,
}


def generate(rng, library, depth, flaw=None):
    """Return an annotation, a value, and the path of its flaw."""
    if depth == 0 and flaw:
        return flaw[0], flaw[1], ""
    if depth == 0:
        leaves = JSON_LEAVES if library == "json" else TYPED_LEAVES
        kind = rng.choice(list(leaves))
        return kind, rng.choice(leaves[kind]), ""
    kind, part, path = generate(rng, library, depth - 1, flaw)
    shape = rng.choice(["list", "dict", "record", "record"])
    if shape == "list":
        return list[kind], [part] * rng.randint(1, 3), f"[0]{path}"
    if shape == "dict":
        key = "key" if library == "json" else rng.choice(["key", 7, ID, DAY])
        return dict[type(key), kind], {key: part}, f"[{key!r}]{path}"
    fields = {name: generate(rng, library, rng.randrange(depth)) for name in rng.sample("abc", 2)}
    fields["field"] = (kind, part)
    record = RECORDS[library]({name: field[0] for name, field in fields.items()})
    value = record(**{name: field[1] for name, field in fields.items()})
    return record, value, f"['field']{path}"


def save_and_load(library, kind, value, *, as_default):
    kind = None if library == "json" else kind
    store_codec, new_default = codec_and_default(lambda: value, kind, None, None)
    saved = new_default() if as_default else value
    codec, snapshot = store_codec.for_key(saved, None)
    codec.check(saved, snapshot)
    return store_codec.decode(snapshot)


@pytest.mark.heavy
@pytest.mark.parametrize("library", RECORDS)
def test_a_value_without_a_flaw_comes_back_equal_and_without_a_warning(library, caplog):
    for seed in SEEDS:
        kind, value, _ = generate(random.Random(seed), library, depth=seed % 4)
        loaded = save_and_load(library, kind, value, as_default=seed % 3 == 0)
        assert (loaded, caplog.text) == (value, ""), seed


@pytest.mark.heavy
@pytest.mark.parametrize("library", RECORDS)
def test_a_flaw_is_named_and_a_wrong_row_is_refused(library, caplog):
    for seed in SEEDS:
        rng, flaw = random.Random(seed), FLAWS[seed % len(FLAWS)]
        kind, value, path = generate(rng, library, rng.randint(1, 3), flaw)
        caplog.clear()
        try:
            save_and_load(library, kind, value, as_default=rng.random() < 0.3)
            message, is_refused = caplog.text, False
        except (TypeError, ValueError) as error:
            message, is_refused = str(error), True
        assert is_refused == flaw[2], (seed, message)
        json_path = path.replace(repr(ID), f"'{ID}'").replace(repr(DAY), f"'{DAY}'")
        assert f"value{path}" in message or f"value{json_path}" in message, seed


@pytest.mark.heavy
@pytest.mark.parametrize("library", ["dataclass", "msgspec", "pydantic"])
def test_unknown_fields_are_kept_at_any_depth(library):
    def add_field(data):
        return data | {"later": [rng.random()]} if "field" in data else data

    for seed in SEEDS:
        rng = random.Random(seed)
        kind, value, _ = generate(rng, library, depth=3)
        codec, _ = codec_and_default(value, kind, None, None)
        row = json.loads(codec.encode(value), object_hook=add_field)
        text = json.dumps(row).encode()
        assert json.loads(codec.for_key(codec.decode(text), text)[1]) == row, seed
