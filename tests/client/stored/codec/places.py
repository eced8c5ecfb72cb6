"""The places in a stored value that a part can have."""

import dataclasses
from collections import OrderedDict
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, NewType, NotRequired

import attrs
import msgspec
import pydantic
import pytest
import typing_extensions


class Place(NamedTuple):
    """The annotation of a whole value, and the function that makes it around a part."""

    kind: Any
    around: Callable[[Any], Any]


type Many[T] = list[T]
type Same[T] = T


@dataclasses.dataclass
class Box[T]:
    part: T


def _record(decorate, kind, *bases, **options):
    namespace = {"__annotations__": {"part": kind}, "__module__": __name__}
    return decorate(type(bases[0] if bases else object)("Outer", bases, namespace, **options))


def _in_record(decorate, *bases, **options):
    def place(kind):
        outer = _record(decorate, kind, *bases, **options)
        return Place(outer, lambda part: outer(part=part))

    return place


def _in_named_tuple(kind):
    class Outer(NamedTuple):
        number: int
        part: kind

    return Place(Outer, lambda part: Outer(1, part))


def _in_typed_dict(kind):
    class Outer(typing_extensions.TypedDict):
        part: NotRequired[kind]

    return Place(Outer, lambda part: {"part": part})


def _in_tagged_union(kind, **options):
    other = msgspec.defstruct("Other", [("part", int)], tag=True, **options)
    outer = msgspec.defstruct("Outer", [("part", kind)], tag=True, **options)
    return Place(list[other | outer], lambda part: [other(1), outer(part)])


def _behind_alias(kind):
    type Alias = kind
    type Items = list[Alias]
    return Place(Items, lambda part: [part])


def _in_recursive_alias(kind):
    type Nodes = list[Node]

    @dataclasses.dataclass
    class Node:
        children: Nodes
        part: kind | None = None

    return Place(Nodes, lambda part: [Node([Node([Node([], part)])])])


def _in_subclass_of_generic(kind):
    @dataclasses.dataclass
    class Outer(Box[kind]):
        pass

    return Place(Outer, Outer)


def _as_bound(kind):
    @dataclasses.dataclass
    class Outer[T: kind]:
        part: T

    return Place(Outer, Outer)


def _unchanged(kind):
    return kind


PLACES = {
    "list": lambda kind: Place(list[kind], lambda part: [part]),
    "dict": lambda kind: Place(dict[int, list[kind]], lambda part: {7: [part]}),
    "ordered dict": lambda kind: Place(OrderedDict[str, kind], lambda part: OrderedDict(a=part)),
    "tuple": lambda kind: Place(tuple[int, kind], lambda part: (1, part)),
    "long tuple": lambda kind: Place(tuple[kind, ...], lambda part: (part,)),
    "optional": lambda kind: Place(list[kind | None], lambda part: [None, part]),
    "union": lambda kind: Place(list[kind | int | list[int]], lambda part: [1, [2], part]),
    "annotated": lambda kind: Place(list[Annotated[kind, msgspec.Meta(title="t")]], lambda p: [p]),
    "dataclass": _in_record(dataclasses.dataclass),
    "frozen slots": _in_record(dataclasses.dataclass(frozen=True, slots=True)),
    "attrs": _in_record(attrs.frozen),
    "struct": _in_record(_unchanged, msgspec.Struct, frozen=True, rename="upper"),
    "model": _in_record(_unchanged, pydantic.BaseModel),
    "pydantic dataclass": _in_record(pydantic.dataclasses.dataclass),
    "named tuple": _in_named_tuple,
    "typed dict": _in_typed_dict,
    "tagged union": _in_tagged_union,
    "tagged arrays": lambda kind: _in_tagged_union(kind, array_like=True),
    "generic": lambda kind: Place(Box[kind], Box),
    "generic base": _in_subclass_of_generic,
    "bound": _as_bound,
    "alias": _behind_alias,
    "alias of the whole": lambda kind: Place(Same[kind], _unchanged),
    "generic alias": lambda kind: Place(Many[Many[kind]], lambda part: [[part]]),
    "recursive alias": _in_recursive_alias,
    "backported alias": lambda kind: Place(
        typing_extensions.TypeAliasType("Items", list[kind]), lambda part: [part]
    ),
    "new type": lambda kind: Place(list[NewType("New", kind)], lambda part: [part]),
    "whole": lambda kind: Place(kind, _unchanged),
}
in_each_place = pytest.mark.parametrize("place", PLACES.values(), ids=PLACES)
