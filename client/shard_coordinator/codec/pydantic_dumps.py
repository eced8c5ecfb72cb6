"""Has Pydantic convert a model or dataclass to JSON's types, without its losses.

Where the declared type is `Any`, Pydantic turns an infinity or NaN into null. That follows the
outermost configuration, so the record is dumped inside a list that has another one. Pydantic also
refuses `UNSET`, and cannot leave a part out by its value. So that becomes a text that no value has,
and is removed afterwards.
"""

import functools
import inspect
import sys
import uuid
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Any, Final

from msgspec import UNSET

_CLASSES_MAX: Final = 1024
_UNSET_TEXT: Final = uuid.uuid4().hex


def _refuse(part: Any) -> Any:
    raise TypeError(f"a {type(part).__name__} has no JSON form")


def dump(
    record: Any,
    only: AbstractSet[str] | None = None,
    convert: Callable[[Any], Any] = _refuse,
    *,
    declared: Any = None,
) -> Any:
    """Return the record's fields by name. `convert` gets each part that Pydantic does not know.

    With a `declared` class, only its fields are written, and the caller checks the result. Pydantic
    then gives no warning, which would show a field's content.
    """
    has_unset = False

    def fallback(part: Any) -> Any:
        nonlocal has_unset
        has_unset |= part is UNSET
        return _UNSET_TEXT if part is UNSET else convert(part)

    kind: Any = declared or type(record)
    adapter, has_fallback = _list_adapter(kind)
    [data] = adapter.dump_python(
        [record],
        mode="json",
        round_trip=True,
        by_alias=False,
        warnings=declared is None,
        include=None if only is None else {0: only},
        **{"fallback": fallback} if has_fallback else {},
    )
    return _without_unset(data) if has_unset else data


@functools.lru_cache(maxsize=_CLASSES_MAX)
def _list_adapter(kind: Any) -> tuple[Any, bool]:
    pydantic: Any = sys.modules["pydantic"]
    own = getattr(kind, "__pydantic_config__", None) or getattr(kind, "model_config", {})
    # The record's schema has its own encoders. Here, one for `list` would get the whole record.
    config = {**own, "ser_json_inf_nan": "constants", "json_encoders": None}
    adapter = pydantic.TypeAdapter(list[kind], config=config)
    return adapter, "fallback" in inspect.signature(adapter.dump_python).parameters  # since 2.11


def _without_unset(data: Any) -> Any:
    if isinstance(data, dict):
        return {name: _without_unset(part) for name, part in data.items() if part != _UNSET_TEXT}
    if data == _UNSET_TEXT:
        raise TypeError("only a field can be UNSET")
    return list(map(_without_unset, data)) if isinstance(data, list) else data
