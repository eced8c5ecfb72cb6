"""Describes an exception so that another worker can rebuild it. No code of its class runs there.

A part that cannot be described, such as a connection, arrives as text, and a note names it. To fail
instead would skip the `except` clause for which the error was declared.
"""

import contextlib
import sys
from collections.abc import Iterable, Mapping
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from shard_coordinator.codec.parts import attributes_of
from shard_coordinator.codec.pydantic_dataclasses import is_model
from shard_coordinator.values.descriptions import (
    SCALARS,
    describe,
    imported_class,
    name_of,
    rebuild,
)
from shard_coordinator.values.records import local_fields
from shard_coordinator.values.walks import set_field

_PLAIN_BYTES_MAX: Final = 64 << 10  # of one part, as in 0.21.0
_EXACT_BYTES_MAX: Final = 4 << 20  # of all parts of an error
_OBJECTS_MAX: Final = 10_000  # errors and records, of which one may be described many times
_TEXT_MAX: Final = 1000

type _Errors = tuple[Exception, ...]
"""Those that enclose a part, which may refer back to one of them, as Django's do."""


def describe_error(error: Exception) -> dict[str, object]:
    """Return an exception's classes, arguments and attributes.

    0.21.0 reads only `args` and `attributes`, in which objects are text. `exact` has the parts that
    this changes, by index or name, each with a list of its description, if it has one.
    """
    return _Describer().error(error, ())


class _Describer:
    def __init__(self) -> None:
        self._objects_left = _OBJECTS_MAX

    def error(self, error: Exception, enclosing: _Errors) -> dict[str, object]:
        kinds, attributes = type(error).__mro__, _attributes(error)
        exact, room = [], _EXACT_BYTES_MAX
        plain: dict[int | str, object] = {}
        parts: list[tuple[int | str, object]] = [*enumerate(error.args), *attributes.items()]
        for step, part in parts:
            plain[step] = _data_or_text(part)
            if type(part) not in SCALARS or plain[step] != part:
                data = self._encode(part, (*enclosing, error))
                fits = data is not None and len(data) <= room
                room -= len(data or b"") * fits
                exact.append((step, [msgspec.msgpack.decode(data)] if data and fits else []))
        described: dict[str, object] = {
            "classes": [name_of(one) for one in kinds[: kinds.index(Exception)]],
            "args": [plain[index] for index in range(len(error.args))],
            "attributes": {name: plain[name] for name in attributes},
            "exact": exact,
        }
        if _is_pydantic_error(type(error)):
            described["problems"] = _problems_of(error)
        elif not error.args:  # as a base class, it would have no message
            described["message"] = _text(error)
        return described

    def _encode(self, part: object, enclosing: _Errors) -> bytes | None:
        with contextlib.suppress(Exception):  # any object, or a cycle
            return msgspec.msgpack.encode(self._part(part, enclosing))
        return None

    def _part(self, part: object, enclosing: _Errors) -> object:
        return describe(part, lambda other: self._object(other, enclosing))

    def _object(self, value: Any, enclosing: _Errors) -> object:
        kind: Any = type(value)
        self._objects_left -= 1
        if self._objects_left < 0:
            raise ValueError("too many objects")
        if issubclass(kind, Exception):
            depth = next((n for n, one in enumerate(enclosing) if one is value), None)
            return ("error", self.error(value, enclosing)) if depth is None else ("outer", depth)
        if issubclass(kind, str):  # such as Django's `SafeString`
            return str.__str__(value)
        if (names := attributes_of(kind)) is None or _hides_fields(kind):
            raise TypeError(kind.__name__)
        if is_model(kind):
            fields = value.__getstate__()
        else:
            fields = {name: getattr(value, name) for name in names}
            fields |= getattr(value, "__dict__", {})
        return "record", [*name_of(kind), self._part(fields, enclosing)]


def _hides_fields(kind: Any) -> bool:
    """Whether no request or response would show one of the fields, which may be a secret."""
    fields = getattr(kind, "__pydantic_fields__", {}).values()
    return any(field.exclude for field in fields) or bool(local_fields(kind))


def _attributes(error: Exception) -> dict[str, object]:
    """Slots count too, and so do the fields of a class in C, such as an `OSError`'s `filename`."""
    kinds = type(error).__mro__
    members = (item for kind in kinds[: kinds.index(Exception)] for item in vars(kind).items())
    slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
    if isinstance(error, AttributeError):
        slots.remove("obj")  # even its text could load a lazy object
    return {name: getattr(error, name) for name in slots if hasattr(error, name)} | vars(error)


def _data_or_text(value: object) -> object:
    with contextlib.suppress(Exception):
        if len(data := msgspec.msgpack.encode(value)) <= _PLAIN_BYTES_MAX:
            return msgspec.msgpack.decode(data)
    return _text(value)


def _text(value: Any) -> str:
    with contextlib.suppress(Exception):  # user code
        if _is_pydantic_error(type(value)):
            value = _pydantic_error(*_problems_of(value))
        return str(value)[:_TEXT_MAX].encode().decode()
    return type(value).__name__


def _is_pydantic_error(kind: type) -> bool:
    return kind is getattr(sys.modules.get("pydantic_core"), "ValidationError", None)


def _problems_of(error: Any) -> tuple[str, list[Any]]:
    """Pydantic's error keeps its content in Rust. Its inputs may be secrets, and are not sent."""
    problems = error.errors(include_input=False)[:_OBJECTS_MAX]
    return error.title, [(one["type"], one["loc"], one["msg"]) for one in problems]


def _pydantic_error(title: str, problems: Iterable[Any]) -> Exception:
    core = sys.modules["pydantic_core"]
    details = [
        {"type": core.PydanticCustomError(kind, message), "loc": tuple(place), "input": None}
        for kind, place, message in problems
    ]
    error: Exception = core.ValidationError.from_exception_data(title, details, hide_input=True)
    return error


def rebuild_error(
    described: Mapping[str, Any], declared: tuple[type[Exception], ...] | None = None
) -> Exception | None:
    """Return an exception of the first class that this process has already imported.

    With `declared`, that must be one of those classes or a subclass. They are also found by their
    names alone, because a script is `__main__` in its own process only.
    """
    changed: list[str] = []
    error = _rebuild(described, declared, (), changed)
    if error is not None and changed and declared:
        note = f"These parts have arrived as text or plain data: {', '.join(changed)}"
        vars(error)["__notes__"] = [*vars(error).get("__notes__", ()), note]
    return error


def _rebuild(
    described: Mapping[str, Any],
    declared: tuple[type[Exception], ...] | None,
    enclosing: _Errors,
    changed: list[str],
) -> Exception | None:
    allowed = (Exception,) if declared is None else declared
    classes = [*described["classes"], *([name_of(Exception)] if declared or enclosing else [])]
    for depth, (module, name) in enumerate(classes):
        named = [kind for kind in declared or () if kind.__qualname__ == name]
        for kind in [imported_class(module, name), *named]:
            with contextlib.suppress(Exception):  # a class with its own `__new__`
                if kind is None or not issubclass(kind, allowed):
                    continue
                if _is_pydantic_error(kind):
                    return _pydantic_error(*described["problems"])
                parts: list[str] = []
                error = _rebuild_as(kind, described, enclosing, parts)
                if depth and not error.args:
                    error.args = _message_of(described)
                changed += parts
                return error
    return None


def _message_of(described: Mapping[str, Any]) -> tuple[str, ...]:
    title, problems = described.get("problems", ("", ()))
    lines = [f"{title}.{'.'.join(map(str, place))}: {text}" for _, place, text in problems]
    return (message,) if (message := described.get("message") or "\n".join(lines)) else ()


def _rebuild_as(
    kind: type[Exception], described: Mapping[str, Any], enclosing: _Errors, changed: list[str]
) -> Exception:
    exact = dict(described.get("exact", ()))

    def part(step: int | str, plain: object, errors: _Errors) -> Any:
        if step not in exact:
            return plain
        name, inner = step if isinstance(step, str) else f"args[{step}]", list[str]()
        try:
            value = _rebuild_part(exact[step][0], errors, inner)
        except Exception:  # noqa: BLE001 - it has no description, or its class is not imported
            changed.append(name)
            return plain
        changed.extend(f"{name}.{one}" for one in inner)
        return value

    # Until the error exists, a stand-in keeps the depths of the enclosing ones right.
    args = tuple(part(n, one, (*enclosing, kind)) for n, one in enumerate(described["args"]))  # type: ignore[arg-type]
    error = kind.__new__(kind, *args)
    object.__setattr__(error, "args", args)  # it may be frozen
    for name, plain in described["attributes"].items():
        value = part(name, plain, (*enclosing, error))
        if not isinstance(slot := getattr(kind, name, None), MemberDescriptorType):
            vars(error)[name] = value
        elif value is not None or not hasattr(error, name):  # in C, None may stand for "unset"
            with contextlib.suppress(AttributeError):  # it is read-only, and `__new__` has set it
                slot.__set__(error, value)
    return error


def _rebuild_part(described: object, enclosing: _Errors, changed: list[str]) -> Any:
    def other(kind: str, contents: Any) -> object:
        if kind == "record":
            module, name, fields = contents
            return _record(imported_class(module, name), rebuild(fields, other))
        is_outer = kind == "outer"
        error = enclosing[contents] if is_outer else _rebuild(contents, None, enclosing, changed)
        if not isinstance(error, Exception):
            raise LookupError(kind)  # noqa: TRY004 - the part is missing
        if not is_outer and contents["classes"][:1] not in ([], [list(name_of(type(error)))]):
            changed.append("__class__")
        return error

    return rebuild(described, other)


def _record(kind: Any, fields: dict[str, Any]) -> object:
    if (names := attributes_of(kind)) is None:
        raise TypeError(kind.__name__)
    if issubclass(kind, msgspec.Struct):  # it has no `__new__` of its own
        record = kind(**{name: fields[name] for name in names})
    else:
        record = object.__new__(kind)
    if is_model(kind):
        record.__setstate__(fields)
        fields = vars(record)
        names = tuple(kind.model_fields)
    if missing := set(names) - fields.keys():  # a field of a later version
        raise LookupError(missing)
    for name, part in {} if is_model(kind) else fields.items():
        with contextlib.suppress(AttributeError):  # a field of an earlier version, without a slot
            set_field(record, name, part)
    return record
