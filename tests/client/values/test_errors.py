"""A declared error arrives with its parts. One that cannot be rebuilt arrives as named text."""

import enum
import json
import subprocess
import threading
from collections import Counter, deque
from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from pathlib import Path
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
from django.core.exceptions import ValidationError

from shard_coordinator.link.call_frames import encode_value
from shard_coordinator.values.errors import describe_error, rebuild_error
from tests.client.values.rig import exactly


class Why(enum.Enum):
    FROZEN = "frozen"


class UpstreamError(Exception):
    def __init__(self, status, detail):
        super().__init__(f"upstream says {status}")
        self.status, self.detail = status, detail


@dataclass(frozen=True, slots=True)
class ClosedError(Exception):
    day: int


@attrs.define
class SoldOutError(Exception):
    left: int


@dataclass
class Node:
    links: list


class Seat(msgspec.Struct, frozen=True):
    row: int


class Login(pydantic.BaseModel):
    user: str = ""
    password: pydantic.SecretStr | None = pydantic.Field(None, min_length=20)


def raised(function, *args, **options):
    with pytest.raises(Exception) as caught:  # noqa: PT011
        function(*args, **options)
    return caught.value


def carry(error, declared=None):
    data = encode_value(describe_error(error))
    return rebuild_error(msgspec.msgpack.decode(data), (declared or type(error),))


ring = Node([])
ring.links += [ring, ring]
KEPT = {
    "standard": [Decimal("2.50"), timedelta(1), (1, {2}), Counter("a"), deque([1]), Path("a")],
    "zone": datetime(2027, 1, 31, 23, 30, tzinfo=ZoneInfo("America/New_York")),
    "enum": {Why.FROZEN: 2**70},
    "records": [Node([Seat(1)]), Login(user="ann")],
    "large": "x" * 100_000,
}


@pytest.mark.parametrize("detail", KEPT.values(), ids=KEPT)
def test_an_attribute_arrives_exactly(detail):
    arrived = carry(UpstreamError(502, detail))
    assert exactly(vars(arrived)) == exactly({"status": 502, "detail": detail})


@pytest.mark.parametrize(
    "error",
    [
        ClosedError(7),
        SoldOutError(3),
        ValidationError({"email": ["is taken"]}),
        ValidationError("is taken", code="taken"),
        FileNotFoundError(2, "gone", "a.txt"),
        subprocess.CalledProcessError(2, ["ls"]),
        raised(json.loads, "{"),
        raised(b"\xff".decode),
        ExceptionGroup("some", [ClosedError(1), ExceptionGroup("more", [KeyError(Why.FROZEN)])]),
        KeyError(UpstreamError(1, UpstreamError(2, None))),
        Exception("plain"),
    ],
    ids=lambda error: repr(error)[:25],
)
def test_an_error_arrives_with_its_class_and_its_text(error):
    arrived = carry(error)
    assert (type(arrived), repr(arrived), str(arrived)) == (type(error), repr(error), str(error))
    assert not hasattr(arrived, "__notes__")


@pytest.mark.parametrize("detail", [threading.Lock(), ring, "x" * (5 << 20)], ids=type)
def test_any_other_part_arrives_as_text_and_is_named(detail):
    arrived = carry(UpstreamError(502, UpstreamError(503, detail)))
    assert (arrived.status, type(arrived.detail.detail)) == (502, str)
    assert arrived.__notes__ == ["These parts have arrived as text or plain data: detail.detail"]


@pytest.mark.parametrize("declared", [ValueError, pydantic.ValidationError])
def test_pydantics_error_keeps_its_problems_without_their_inputs(declared):
    error = raised(Login, password="hunter2")
    [problem] = carry(error, declared).errors()
    assert (problem["type"], problem["loc"]) == ("too_short", ("password",))
    for one in error, UpstreamError(1, error), UpstreamError(1, pydantic.SecretStr("hunter2")):
        assert b"hunter2" not in encode_value(describe_error(one))


class Member(pydantic.BaseModel):
    password: str = pydantic.Field(exclude=True, repr=False)


@attrs.define
class Session:
    _token: str = attrs.field(default="", eq=False, repr=False)


@pytest.mark.parametrize("detail", [Member(password="hunter2"), Session("hunter2")], ids=type)
def test_an_error_does_not_reveal_a_hidden_field(detail):
    assert b"hunter2" not in encode_value(describe_error(UpstreamError(1, [detail])))
