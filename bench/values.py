"""Measures the CPU time that a `SqlStore` needs to find and check the changes of one value.

A value is a list of rows with three fields, and has one further field of the kind in the table.
After a read, the store takes a snapshot and looks for changes that the snapshot leaves out. After a
change of one row, it takes a snapshot and checks that it loads. The write is not included.

Each figure is a multiple of the time in which the value's own library serialises it: orjson for
plain values, msgspec for dataclasses and `Struct`s, and Pydantic for its models.
"""

import dataclasses
import datetime as dt
import functools
import logging
import time
from collections.abc import Callable, Sequence
from decimal import Decimal
from statistics import median
from typing import Any, Final, NamedTuple

import msgspec
import orjson
import pydantic

from bench.cli import Result, add_rounds_option, make_parser, print_result
from bench.samples import Samples
from shard_coordinator.codec.value_options import codec_and_default

SIZES_KB: Final = (1, 50, 200)
_ROW_BYTES: Final = 50
_KB_PER_TURN: Final = 1000  # a turn repeats a small value often enough to time it
_UNKNOWN: Final = "Unknown field"
_FIELDS: Final[dict[str, tuple[Any, Any]]] = {
    "Text": (str, "2026-01-01"),
    "Date": (dt.datetime, dt.datetime(2026, 1, 1, tzinfo=dt.UTC)),
    "`Decimal`": (Decimal, Decimal("19.99")),
    "Set": (set[str], {"ann"}),
    "Integer keys": (dict[int, str], dict.fromkeys(range(10), "taken")),
    _UNKNOWN: (str, "2026-01-01"),
}


class Library(NamedTuple):
    """One kind of value."""

    define: Callable[[dict[str, Any]], Any]  # makes a record's class from its annotations
    serialise: Callable[[Any], object]


def _define_model(fields: dict[str, Any]) -> Any:
    required: dict[str, Any] = {name: (kind, ...) for name, kind in fields.items()}
    return pydantic.create_model("Record", **required)


def _dump_other(part: Any) -> object:
    return list(part) if isinstance(part, set) else str(part)


LIBRARIES: Final = {
    "Plain": Library(
        lambda _fields: dict,
        functools.partial(orjson.dumps, default=_dump_other, option=orjson.OPT_NON_STR_KEYS),
    ),
    "Dataclass": Library(
        lambda fields: dataclasses.make_dataclass("Record", fields.items()), msgspec.json.encode
    ),
    "`Struct`": Library(
        lambda fields: msgspec.defstruct("Record", list(fields.items())), msgspec.json.encode
    ),
    "Pydantic": Library(_define_model, pydantic.BaseModel.model_dump_json),
}


class Key:
    """A loaded value, with the calls that a store makes for it."""

    def __init__(self, library: Library, field: str, size_kb: int) -> None:
        annotation, part = _FIELDS[field]
        row = library.define({"name": str, "quantity": int, "price": float})
        kind = library.define({"rows": list[row], "field": annotation})  # type: ignore[valid-type]
        empty = kind(rows=[], field=part)
        codec, _ = codec_and_default(lambda: empty, None if kind is dict else kind, None, None)
        data = orjson.loads(codec.encode(empty))
        data["rows"] = [
            {"name": f"item-{number}", "quantity": number, "price": number + 0.5}
            for number in range(size_kb * 1000 // _ROW_BYTES)
        ]
        text = orjson.dumps(data | {"later": 1} if field == _UNKNOWN else data)
        self.value: Final = codec.decode(text)
        if kind is dict:
            self.value["field"] = part
        self._codec, self._saved = codec.for_key(self.value, text)
        self._row: Final = self.value["rows"][-1] if kind is dict else self.value.rows[-1]

    def read(self) -> None:
        """Do what follows a use that has changed nothing."""
        if self._codec.encode(self.value) != self._saved:
            raise RuntimeError("an unchanged value would be written")
        self._codec.check_unchanged(self.value, self._saved)

    def change(self) -> None:
        """Change one number, and do what precedes its write."""
        if isinstance(self._row, dict):
            self._row["quantity"] += 1
        else:
            self._row.quantity += 1
        snapshot = self._codec.encode(self.value)
        if snapshot == self._saved or self._codec.is_same_value(snapshot, self._saved):
            raise RuntimeError("a change would not be written")
        self._codec.is_repeatable(self._saved)
        self._codec.check(self.value, snapshot)
        self._saved = snapshot


def _cpu_s(call: Callable[[], object], count: int) -> float:
    call()
    began_s = time.process_time()
    for _ in range(count):
        call()
    return time.process_time() - began_s


def _multiple(library: Library, key: Key, use: Callable[[Key], None], count: int) -> float:
    own_s = _cpu_s(lambda: library.serialise(key.value), count)
    return _cpu_s(lambda: use(key), count) / own_s


def measure(rounds: int) -> Result:
    """Time the store and the library in turn. A cell has the median for each size."""
    samples = Samples()
    for name, library in LIBRARIES.items():
        for field in _FIELDS:
            keys = {size_kb: Key(library, field, size_kb) for size_kb in SIZES_KB}
            for verb, use in (("read", Key.read), ("changed", Key.change)):
                multiples = [
                    median(
                        _multiple(library, key, use, _KB_PER_TURN // size_kb) for _ in range(rounds)
                    )
                    for size_kb, key in keys.items()
                ]
                texts = [f"{one:.1f}" if round(one, 1) < 10 else f"{one:.0f}" for one in multiples]
                samples.set_text(f"{name}, {verb}", field, "/".join(texts))
    notes = [f"Pydantic {pydantic.VERSION}."]
    return Result({"values": samples.to_table("At 1/50/200 KB")}, notes=notes)


def main(argv: Sequence[str]) -> int:
    parser = make_parser("values", __doc__)
    add_rounds_option(parser, default=5)
    args = parser.parse_args(argv)
    logging.disable(logging.WARNING)  # the store names the fields that JSON lacks
    return print_result(measure(args.rounds), as_json=args.json)
