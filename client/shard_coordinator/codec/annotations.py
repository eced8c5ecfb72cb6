"""Finds the classes that a type refers to."""

import contextlib
import functools
import sys
import types
import typing
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec import inspect as infos

_CLASSES_MAX: Final = 1024


def without_alias(kind: Any) -> Any:
    """Return what a `type` statement or a `NewType` stands for, or else the type itself."""
    name = typing.get_origin(kind) or kind
    if isinstance(name, typing.NewType):
        return without_alias(name.__supertype__)
    if not _is_alias(name):
        return kind
    meaning = name.__value__
    if arguments := typing.get_args(kind):
        meaning = substituted(meaning, dict(zip(name.__type_params__, arguments, strict=False)))
    return without_alias(meaning)


def _is_alias(name: Any) -> bool:
    backport = getattr(sys.modules.get("typing_extensions"), "TypeAliasType", ())
    return isinstance(name, (typing.TypeAliasType, backport))


def substituted(annotation: Any, arguments: dict[Any, Any]) -> Any:
    """Return the annotation with an argument, or else `Any`, in place of each type variable."""
    if not (variables := variables_in(annotation)):
        return annotation
    wrapped: Any = types.GenericAlias(list, annotation)  # a variable itself takes no subscript
    return typing.get_args(wrapped[tuple(arguments.get(one, Any) for one in variables)])[0]


def variables_in(annotation: Any) -> tuple[Any, ...]:
    """Return the annotation's type variables."""
    return types.GenericAlias(list, annotation).__parameters__


def classes_in(kind: Any, seen: set[Any]) -> Iterator[type]:
    """Yield each class that the annotation refers to, directly or through aliases and fields."""
    nested = list(typing.get_args(kind))
    kind = typing.get_origin(kind) or kind
    is_name = isinstance(kind, type | typing.NewType | typing.TypeVar) or _is_alias(kind)
    if is_name and kind not in seen:
        seen.add(kind)
        if isinstance(kind, type):
            yield kind
        with contextlib.suppress(NameError, TypeError):  # a class that we do not convert
            nested += _annotations_behind(kind)
    for annotation in nested:
        yield from classes_in(annotation, seen)


def _annotations_behind(name: Any) -> list[Any]:
    if isinstance(name, typing.NewType):
        return [name.__supertype__]
    if isinstance(name, typing.TypeVar):
        return [name.__bound__, name.__default__, *name.__constraints__]
    if not isinstance(name, type):
        return [name.__value__]
    bases = (base for one in name.__mro__ for base in vars(one).get("__orig_bases__", ()))
    arguments = [argument for base in bases for argument in typing.get_args(base)]
    return [*field_annotations(name).values(), *arguments]


def type_info(kind: Any) -> Any:
    """Return msgspec's description of a type. Raises TypeError or NameError if it has none."""
    _require_finite(kind, (), set())
    return infos.type_info(kind)


def _require_finite(kind: Any, aliases: tuple[Any, ...], classes: set[type]) -> None:
    """Msgspec would overflow the stack. `aliases` enclose the type, with no class between."""
    if typing.get_origin(kind) is typing.ClassVar:  # it is not saved
        return
    for argument in typing.get_args(kind):
        _require_finite(argument, aliases, classes)
    name = typing.get_origin(kind) or kind
    if _is_alias(name):
        if name in aliases:
            raise TypeError(
                f"the alias {name.__name__} contains itself; put a dataclass or a TypedDict in"
                " between, use it in a Pydantic model, or declare `Any` instead"
            )
        _require_finite(name.__value__, (*aliases, name), classes)
    elif isinstance(name, typing.NewType):
        _require_finite(name.__supertype__, aliases, classes)
    elif isinstance(name, type) and name not in classes and not hasattr(name, "model_fields"):
        classes.add(name)
        annotations = []
        with contextlib.suppress(NameError, TypeError):  # msgspec reports it, if it matters
            annotations = _annotations_behind(name)
        for annotation in annotations:
            _require_finite(annotation, (), classes)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def may_contain_itself(kind: Any) -> bool:
    """Whether a part may be declared with the class of the whole. In doubt, it may."""
    try:
        annotations = _annotations_behind(kind)
    except NameError, TypeError:
        return True
    nested = {one for annotation in annotations for one in classes_in(annotation, set())}
    return not annotations or not nested.isdisjoint(kind.__mro__)


def field_annotations(kind: Any) -> dict[str, Any]:
    """Return the annotation of each field of a class. Raises NameError or TypeError."""
    if hasattr(kind, "model_fields"):  # Pydantic
        return {name: field.annotation for name, field in kind.model_fields.items()}
    return typing.get_type_hints(kind)


def types_in(info: Any) -> Iterator[Any]:
    """Yield a type of `msgspec.inspect`, and each that is nested in it."""
    unseen, seen = [info], set()
    while unseen:
        node = unseen.pop()
        if isinstance(node, tuple):
            unseen += node
        elif isinstance(node, infos.Type | infos.Field) and id(node) not in seen:
            seen.add(id(node))
            yield node
            unseen += msgspec.structs.astuple(node)
