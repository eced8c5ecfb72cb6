"""Puts users' names into the `shardctl` commands of a message, so that each can be pasted."""

import re
import shlex
from collections.abc import Mapping
from typing import Final

_COMMAND: Final = re.compile(r"(?<=`)shardctl [^`]*(?=`)")
_PLACEHOLDER: Final = re.compile(r"[A-Z]+")
_BACKTICK: Final = """'"$(printf '\\140')"'"""
"""A backtick inside single quotes, written without one, which would end the command in its text."""


def fill_commands(text: str, names: Mapping[str, str]) -> str:
    """Replace the placeholders in `names`, such as `KEY`, in the commands between backticks."""
    return _COMMAND.sub(lambda command: _filled(command[0].split(" "), names), text)


def _filled(words: list[str], names: Mapping[str, str]) -> str:
    """A name that begins with "-" is read as an option, unless it follows "--"."""
    kept, arguments = list[str](), list[str]()
    has_dash = any(names.get(word, "").startswith("-") for word in words)
    for previous, word in zip(["", *words], words, strict=False):
        is_argument = _PLACEHOLDER.fullmatch(word) and not previous.startswith("-")
        (arguments if has_dash and is_argument else kept).append(
            _quoted(names[word]) if word in names else word
        )
    return " ".join([*kept, "--", *arguments] if arguments else kept)


def _quoted(name: str) -> str:
    """Quote a name for a shell. One in capitals is quoted to tell it from a placeholder."""
    if _PLACEHOLDER.fullmatch(name):
        return f"'{name}'"
    return shlex.quote(name).replace("`", _BACKTICK)
