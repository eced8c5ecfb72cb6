"""Pydantic's classes keep infinities and omit `UNSET`, and still hide what Pydantic hides."""

import dataclasses
import math
from typing import Annotated, Any

import msgspec
import pydantic
import pytest
from msgspec import UNSET
from pydantic.dataclasses import dataclass

from shard_coordinator.codec.typed_json import TypedJson

LIMITS = {"seats": math.inf, "debt": [-math.inf]}


class Model(pydantic.BaseModel):
    limits: dict[str, Any]


@dataclass
class Plan:
    limits: dict[str, Any]


@dataclass
class Account:
    plan: Plan
    model: Model


@dataclass
class Hook:
    target: tuple[pydantic.HttpUrl, Any]
    former: Any = UNSET


@dataclasses.dataclass
class Plain:
    hook: Hook
    model: Model


@dataclass
class Profile:
    full_name: str = ""
    name: Any = UNSET

    def __post_init__(self):
        if self.name is not UNSET:
            self.full_name, self.name = self.name, UNSET


@dataclass
class Login:
    user: str = ""
    token: Annotated[str, pydantic.Field(exclude=True)] = ""


class Wrapper(msgspec.Struct):
    login: Login


@pytest.mark.parametrize(
    "value",
    [
        Plan(LIMITS),
        Model(limits=LIMITS),
        Account(Plan(LIMITS), Model(limits=LIMITS)),
        Plain(Hook(("https://shop.example/", math.inf)), Model(limits=LIMITS)),
        Profile("Ann"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_comes_back_equal(value):
    codec = TypedJson(type(value))
    assert codec.decode(codec.encode(value)) == value


@pytest.mark.parametrize(
    ("kind", "row", "saved"),
    [
        (Plan, b'{"limits":{"seats":Infinity}}', b'{"limits":{"seats":Infinity}}'),
        (Plan, b'{"limits":{"seats":null}}', b'{"limits":{"seats":null}}'),
        (Profile, b'{"name":"Ann"}', b'{"full_name":"Ann"}'),
    ],
)
def test_rows_of_earlier_releases_open(kind, row, saved):
    codec = TypedJson(kind)
    assert codec.encode(codec.decode(row)) == saved


@pytest.mark.parametrize("part", [Login("ann", "hunter2"), Wrapper(Login("ann", "hunter2"))])
def test_an_excluded_field_stays_out_of_the_row(part):
    row = TypedJson(Plan).encode(Plan({"part": part}))
    assert b'{"user":"ann"}' in row
    assert b"hunter2" not in row


def test_unset_in_a_list_is_refused():
    with pytest.raises(TypeError, match="only a field can be UNSET"):
        TypedJson(Plan).encode(Plan({"seats": [UNSET]}))


def test_an_encoder_for_lists_gets_only_the_records_own():
    with pytest.warns(DeprecationWarning, match="json_encoders"):

        class Team(pydantic.BaseModel):
            model_config = pydantic.ConfigDict(json_encoders={list: lambda xs: [*map(str, xs)]})
            members: list[int]

    assert TypedJson(Team).encode(Team(members=[1])) == b'{"members":["1"]}'
