"""Gives orjson the values that consist of JSON's own classes, and of their subclasses."""

import functools
from collections.abc import Callable
from typing import Any, Final

JSON_SCALARS: Final = {str, int, float, bool, type(None)}


def dumps(value: Any) -> bytes:
    """Return the value as JSON. Raises TypeError if a part needs a conversion."""
    return _strict_dumps()(value, _as_base_class)


def is_plain(value: Any) -> bool:
    """Whether the value needs no conversion, and has no subclass of a dict, list, str or int."""
    try:
        _strict_dumps()(value)
    except TypeError:
        return False
    return True


@functools.cache
def _strict_dumps() -> Callable[..., bytes]:
    import orjson  # noqa: PLC0415 - importing the kit does not load it

    option = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
    option |= orjson.OPT_PASSTHROUGH_SUBCLASS  # or else it ignores an `OrderedDict`'s own order
    return functools.partial(orjson.dumps, option=option)


def _as_base_class(part: Any) -> Any:
    if isinstance(part, dict):
        return in_own_order(part)
    if isinstance(part, list):
        return list.copy(part)
    if isinstance(part, str):
        return str.__str__(part)
    if isinstance(part, int):
        return int.__int__(part)
    raise TypeError


def in_own_order(mapping: dict[Any, Any]) -> dict[Any, Any]:
    """Return a subclass's entries as a dict. Its own `items` may hide some, as in a multi-dict."""
    if not has_own_order(type(mapping)):
        return dict.copy(mapping)
    rest = dict(dict.items(mapping))
    return {key: rest.pop(key) for key in list(mapping) if key in rest} | rest


def has_own_order(kind: Any) -> bool:
    """Whether this is a subclass of dict whose order may differ from that of its base."""
    return issubclass(kind, dict) and kind.__iter__ is not dict.__iter__
