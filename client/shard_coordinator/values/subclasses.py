"""Sends a request's record whose class is a subclass of the declared one, with the same fields.

It keeps its class if the owner has imported that. Otherwise it arrives as the declared class only
if the owner's code could not tell: the subclass adds methods, and overrides none. One that
overrides a method would act differently, and one that adds nothing exists only to be told apart.
"""

import functools
import inspect
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from shard_coordinator.codec.parts import attributes_of
from shard_coordinator.values.descriptions import imported_class, name_of
from shard_coordinator.values.misfits import MisfitError
from shard_coordinator.values.walks import set_field

_CLASSES_MAX: Final = 1024
_HOOKS: Final = ("__post_init__", "__attrs_post_init__")
_METHODS: Final = (property, functools.cached_property, classmethod, staticmethod)
SEVERAL_TYPES: Final = (
    "to send one of several types, declare a union of `msgspec.Struct`s with `tag=True`, or a"
    " Pydantic `RootModel` of a union"
)


class Subclass(NamedTuple):
    """What is sent of a subclass."""

    module: str
    qualname: str
    may_arrive_as_base: bool
    has_attributes: bool = False  # beside its fields, which its hook must compute


def hook_of(kind: type) -> Any:
    """Return the method that msgspec calls on each record that it decodes, or None."""
    return next((getattr(kind, name) for name in _HOOKS if hasattr(kind, name)), None)


def describe_subclass(kind: Any, base: Any) -> Subclass:
    """Describe a subclass of the declared class."""
    return _describe(kind, base)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _describe(kind: Any, base: Any) -> Subclass:
    own = [one for one in kind.__mro__ if one not in base.__mro__]
    members = {name: part for one in own for name, part in vars(one).items()}
    methods = [
        name
        for name, part in members.items()
        if inspect.isfunction(part) or isinstance(part, _METHODS)
    ]
    # Libraries put their own private names, and Pydantic's `model_config`, on each subclass.
    names = [name for name in members if not name.startswith(("_", "model_"))]
    names += [name for name in methods if not name.endswith("__")]
    is_helper = "__init__" in methods and "__dataclass_fields__" not in members  # a constructor
    adds = bool(names) or is_helper or hook_of(kind) is not hook_of(base)
    overrides = any(
        hasattr(base, name) for name in names if name not in (attributes_of(base) or ())
    )
    return Subclass(*name_of(kind), adds and not overrides)


def further_attributes(record: Any) -> list[str]:
    """Return the attributes that are no fields, except those that are computed when needed."""
    kind: Any = type(record)
    return [
        name
        for name in getattr(record, "__dict__", ())
        if name not in (attributes_of(kind) or ())
        and not name.startswith("__")
        and not isinstance(getattr(kind, name, None), functools.cached_property)
    ]


def lost_field(value: object, name: object, declared: type) -> MisfitError:
    """Return the error for a field that the declared class lacks."""
    problem = f"has the field {name!r:.60}, which {declared.__name__} lacks"
    is_dict = isinstance(value, dict)
    return MisfitError(value, f"{problem}; {'remove or declare it' if is_dict else SEVERAL_TYPES}")


def find_subclass(base: Any, sent: Subclass) -> Any:
    """Return the class in which to rebuild the record. Raises ValueError."""
    imported = imported_class(sent.module, sent.qualname)
    # A script is `__main__` in its own process only, and a local class cannot be imported.
    for kind in [imported] if imported else reversed(list(_subclasses(base))):
        is_named = kind.__qualname__ == sent.qualname and issubclass(kind, base)
        if is_named and attributes_of(kind) == attributes_of(base):
            return kind
    if sent.may_arrive_as_base:
        return base
    raise ValueError(
        f"it has not imported {sent.module:.100}.{sent.qualname:.100}, a subclass of"
        f" {base.__name__}; import it there, or send a {base.__name__}"
    )


def _subclasses(kind: Any) -> Iterator[type]:
    for one in kind.__subclasses__():
        yield one
        yield from _subclasses(one)


def as_subclass(record: Any, kind: Any) -> Any:
    """Return a copy of the record in a subclass, without running any of its code."""
    if isinstance(record, msgspec.Struct):
        copy = msgspec.Struct.__copy__(record)  # type: ignore[attr-defined]
        vars(object)["__class__"].__set__(copy, kind)  # no other way skips `__post_init__`
    else:
        copy = object.__new__(kind)
    names = [name for name in attributes_of(kind) or () if hasattr(record, name)]
    if hasattr(record, "__dict__"):
        vars(copy).update(vars(record))
    for name in names:
        set_field(copy, name, getattr(record, name))
    return copy
