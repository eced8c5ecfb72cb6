"""Builds a statement from parts that have arguments of their own."""

from collections.abc import Iterable, Sequence
from string.templatelib import Template
from typing import NamedTuple


class Statement(NamedTuple):
    """A statement or a part of one, with `?` for each argument."""

    sql: str
    arguments: Sequence[object] = ()


def statement(template: Template) -> Statement:
    """Put each `Statement` of the template in its place. Any other value becomes an argument."""
    text, arguments = [], list[object]()
    for part in template:
        if isinstance(part, str):
            text.append(part)
        elif isinstance(part.value, Statement):
            text.append(part.value.sql)
            arguments += part.value.arguments
        else:
            text.append("?")
            arguments.append(part.value)
    return Statement("".join(text), arguments)


def joined(separator: str, parts: Iterable[Statement]) -> Statement:
    """Return the parts as one."""
    parts = list(parts)
    arguments = [argument for part in parts for argument in part.arguments]
    return Statement(separator.join(part.sql for part in parts), arguments)
