"""Finds the classes that a type refers to."""

import contextlib
import functools
import typing
from collections.abc import Iterator
from typing import Any, Final

_CLASSES_MAX: Final = 1024


def classes_in(kind: Any, seen: set[type]) -> Iterator[type]:
    """Yield each class that the annotation refers to, directly or through fields."""
    nested = list(typing.get_args(kind))
    kind = typing.get_origin(kind) or kind
    if isinstance(kind, type) and kind not in seen:
        seen.add(kind)
        yield kind
        with contextlib.suppress(NameError, TypeError):  # a class that we do not convert
            nested += _field_annotations(kind)
    for annotation in nested:
        yield from classes_in(annotation, seen)


@functools.lru_cache(maxsize=_CLASSES_MAX)
def may_contain_itself(kind: Any) -> bool:
    """Whether a part may be declared with the class of the whole. In doubt, it may."""
    try:
        annotations = _field_annotations(kind)
    except NameError, TypeError:
        return True
    nested = {one for annotation in annotations for one in classes_in(annotation, set())}
    return not annotations or not nested.isdisjoint(kind.__mro__)


def _field_annotations(kind: Any) -> list[Any]:
    if hasattr(kind, "model_fields"):  # Pydantic
        return [field.annotation for field in kind.model_fields.values()]
    return list(typing.get_type_hints(kind).values())
