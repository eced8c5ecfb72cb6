"""A receipt's hash tells a repeat from another request, also across deploys."""

import enum
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from shard_coordinator.executor.calls.request_hashes import hash_request, is_same_request


@dataclass(frozen=True)
class Line:
    cents: int
    trace: str = field(default="", compare=False)


@dataclass
class LongerLine:
    note: str
    cents: float


@dataclass
class RenamedLine:
    amount: int


@attrs.define
class Attrs:
    cents: int
    trace: str = attrs.field(eq=False)


class Login(pydantic.BaseModel, extra="allow"):
    password: pydantic.SecretStr


class Deposit(msgspec.Struct, tag=True):
    cents: int


class Withdrawal(msgspec.Struct, tag=True):
    cents: int


class Size(enum.Enum):
    SMALL = "s"


NOON = datetime(2031, 1, 1, 12, tzinfo=UTC)
SAME = [
    ([Line(5, "a")] * 500, [Line(5, "b")] * 500),
    (Attrs(5, "a"), Attrs(5, "b")),
    ({"k": [Line(5)]}, {"k": [LongerLine("new", 5.0)]}),
    (LongerLine("old", 5), Line(5)),
    (Line(5), RenamedLine(5)),
    ({"cents": 5}, Line(5)),
    ([LongerLine("x", 1), Line(2)], [LongerLine("x", 1), Line(2)]),
    ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
    ({0, 8, Line(1)}, {Line(1), 8, 0}),
    ((Decimal("1.50"), Size.SMALL), [Decimal("1.5"), "s"]),
    (NOON, NOON.astimezone(ZoneInfo("Asia/Tokyo"))),
    (Login(password="x"), Login(password="x")),
]
DIFFERENT = [
    (Line(5), Line(6)),
    (Line(5), LongerLine("new", 6)),
    (Line(5), None),
    ([], [Line(5)]),
    ([Line(5)], []),
    ([1, 2], [2, 1]),
    ([LongerLine("x", 1), Line(2)], [LongerLine("x", 1), Line(3)]),
    ({"a": 1}, {"a": 1, "b": 2}),
    (Deposit(5), Withdrawal(5)),
    (Decimal(10), Decimal(100)),
    (0.1, 0.2),
    (NOON, NOON.replace(microsecond=1)),
    (Login(password="x"), Login(password="y")),
    (Login(password="x", more=1), Login(password="x", more=2)),
]


@pytest.mark.parametrize(("first", "repeat"), SAME + DIFFERENT, ids=range(len(SAME + DIFFERENT)))
def test_only_an_equal_request_is_a_repeat(first, repeat):
    is_same = any(first is one and repeat is other for one, other in SAME)
    assert is_same_request(repeat, b"salt", *hash_request(first, b"salt")) is is_same


def test_the_hashes_that_receipts_have_stay_valid():
    request = {"lines": [Line(5)], "at": NOON, "price": Decimal("9.90"), "data": b"x", "rate": 0.5}
    digest, fields = hash_request(request, b"salt")
    assert (digest.hex(), fields) == ("5cbc05fb97bbd5f7249af70e31c79101", {".*.*": ["cents"]})
