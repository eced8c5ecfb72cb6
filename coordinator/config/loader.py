"""Converts TOML and environment variables to typed records.

Collects every error with its path, whereas msgspec alone stops at the first.
"""

import difflib
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import Any, Final, get_args, get_origin

import msgspec
from msgspec import Struct, inspect

from shard_coordinator._support.parsing.values import (
    is_duration_field,
    normalize_choice,
    parse_boolean,
    parse_duration,
)

ENVIRONMENT_PREFIX: Final = "SHARD_COORDINATOR__"


class ErrorCollector:
    """Collects validation errors, naming the environment variable if one set the value."""

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.variables: dict[str, str] = {}
        self.texts: dict[str, str] = {}
        """The unparsed value of each path that a variable set."""
        self._paths: set[str] = set()

    def add(self, path: str, message: str) -> None:
        """Record an error. Only the first per path is kept, since later ones may follow from it."""
        if path in self._paths:
            return
        self._paths.add(path)
        variable = self.variables.get(path)
        self.messages.append(f"{path}{f' ({variable})' if variable else ''}: {message}")


def override(tree: dict[str, Any], environ: Mapping[str, str], errors: ErrorCollector) -> None:
    """Apply environment overrides to the tree. Values are parsed as TOML where possible."""
    for variable in sorted(environ):
        if not variable.startswith(ENVIRONMENT_PREFIX):
            continue
        *sections, last = variable.removeprefix(ENVIRONMENT_PREFIX).split("__")
        table, path = tree, ""
        for section in sections:
            name = _match_key(table, section)
            path = f"{path}{name}."
            child = table.setdefault(name, {})
            if not isinstance(child, dict):
                errors.messages.append(f"{path[:-1]} ({variable}): is not a table")
                break
            table = child
        else:
            name = _match_key(table, last)
            table[name] = _parse_value(environ[variable])
            errors.variables[f"{path}{name}"] = variable
            errors.texts[f"{path}{name}"] = environ[variable]


def _match_key(table: Mapping[str, Any], name: str) -> str:
    """Find the existing key that matches `name` ignoring case, else lower-case the name."""
    return next((key for key in table if key.upper() == name.upper()), name.lower())


def _parse_value(text: str) -> object:
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except ValueError, RecursionError:
        return text


INVALID: Final = object()
"""Result of a conversion that failed and recorded its error."""


def build(kind: Any, value: Any, path: str, errors: ErrorCollector) -> Any:
    """Convert `value` to type `kind`, or record errors and return `INVALID`.

    An invalid field falls back to its default, so that the remaining fields can still be checked.
    """
    kind = _unwrap_struct(kind)
    if isinstance(kind, type) and issubclass(kind, Struct):
        return _build_struct(kind, value, path, errors)
    if get_origin(kind) is dict:
        if not isinstance(value, dict):
            errors.add(path, f"must be a table, not {_type_name(value)}")
            return INVALID
        element = get_args(kind)[1]
        built = {key: build(element, item, f"{path}.{key}", errors) for key, item in value.items()}
        return {key: item for key, item in built.items() if item is not INVALID}
    if (table := _listed_table(kind)) is not None:
        if not isinstance(value, list):
            errors.add(path, f"must be a list of tables; start each one with [[{path}]]")
            return INVALID
        tables = [build(table, item, f"{path}[{n}]", errors) for n, item in enumerate(value)]
        value = [item for item in tables if item is not INVALID]
    return _convert(kind, value, path, errors)


def _listed_table(kind: Any) -> type[Struct] | None:
    """Return the Struct type if `kind` is a tuple of them, even an optional or annotated one."""
    if get_origin(kind) is tuple:
        element = get_args(kind)[0]
        return element if isinstance(element, type) and issubclass(element, Struct) else None
    return next(filter(None, map(_listed_table, get_args(kind))), None)


def _convert(kind: Any, value: Any, path: str, errors: ErrorCollector) -> Any:
    """Convert a single value, trying its other readings if it is invalid as written."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        message = _format_message(str(error))
    except UnicodeEncodeError:  # from an environment variable
        errors.add(path, "is not UTF-8")
        return INVALID
    if isinstance(value, str) and is_duration_field(path):
        if (seconds := parse_duration(value)) is not None:
            return _convert(kind, seconds, path, errors)
        if message.startswith("expected"):
            message = f"must be seconds or a duration such as 20s or 1h30m, not {value!r}"
    for reading in _readings(kind, value, path, errors.texts.get(path)):
        with suppress(msgspec.ValidationError, UnicodeEncodeError):
            return msgspec.convert(reading, kind)
    if message.startswith("invalid enum value"):
        message = f"must be {describe_choices(kind)}, not {value!r}"
    errors.add(path, message)
    return INVALID


def _readings(kind: Any, value: object, path: str, text: str | None) -> Iterator[object]:
    """Yield what a value may mean. `text` is its original spelling, if that is known."""
    if kind is str:
        if (path.endswith(".name") or ".labels." in path) and (text or type(value) is int):
            yield text or str(value)
        return
    if path.endswith((".keys", ".zones")) and isinstance(value, list):
        yield [str(item) if type(item) is int else item for item in value]
    if isinstance(value, str):
        with suppress(ValueError):
            yield msgspec.json.decode(value, type=int | float)
        yield normalize_choice(value)
        yield [value]
    if (flag := parse_boolean(str(value))) is not None:
        yield from (flag, "on" if flag else "off")


@lru_cache(maxsize=64)
def describe_choices(kind: Any, *path: str) -> str:
    """List the values of an enum type, or of the enum field at `path` inside a struct."""
    return " or ".join(_choices(inspect.type_info(kind), *path))


def _choices(schema: inspect.Type, *path: str) -> list[str]:
    match schema:
        case inspect.StructType() if path:
            fields = {field.name: field.type for field in schema.fields}
            return _choices(fields[path[0]], *path[1:]) if path[0] in fields else []
        case inspect.Metadata():
            return _choices(schema.type, *path)
        case inspect.UnionType():
            return [choice for member in schema.types for choice in _choices(member, *path)]
        case inspect.EnumType():
            return [repr(member.value) for member in schema.cls]
        case inspect.LiteralType():
            return [repr(value) for value in schema.values]
        case inspect.IntType() | inspect.FloatType():
            return ["a number"]
        case _:
            return []


def _build_struct(kind: type[Struct], value: Any, path: str, errors: ErrorCollector) -> Any:
    if not isinstance(value, dict):
        errors.add(path, f"must be a table, not {_type_name(value)}")
        return INVALID
    prefix = f"{path}." if path else ""
    fields = {item.name: item for item in msgspec.structs.fields(kind)}
    for key in sorted(set(value) - set(fields)):
        similar = difflib.get_close_matches(key, fields, n=1)
        errors.add(
            f"{prefix}{key}", "unknown key" + (f"; did you mean {similar[0]}?" if similar else "")
        )
    built: dict[str, Any] = {}
    for name, item in fields.items():
        if name in value:
            built[name] = build(item.type, value[name], f"{prefix}{name}", errors)
        elif item.required:
            errors.add(f"{prefix}{name}", "is missing")
    built = {name: item for name, item in built.items() if item is not INVALID}
    is_complete = all(name in built for name, item in fields.items() if item.required)
    return kind(**built) if is_complete else INVALID


def _unwrap_struct(kind: Any) -> Any:
    """Return the Struct type in a union such as `Struct | UnsetType`, else the type itself."""
    if isinstance(kind, UnionType):
        tables = [
            arm for arm in get_args(kind) if isinstance(arm, type) and issubclass(arm, Struct)
        ]
        return tables[0] if tables else kind
    return kind


def _type_name(value: object) -> str:
    match value:
        case bool():
            return "a boolean"
        case str():
            return "a string"
        case int() | float():
            return "a number"
        case list():
            return "a list"
        case _:
            return f"a {type(value).__name__}"


def _format_message(message: str) -> str:
    """Adapt a msgspec message to follow "path: "."""
    return message[:1].lower() + message[1:].replace("`", "").replace(" | unset", "")
