"""Decodes lists of keys and imported files."""

import codecs
from collections.abc import Iterable
from typing import Final

_ENCODINGS: Final = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
MARK_PROBLEM: Final = (
    "begins with a byte order mark, as when files that each have one are joined; remove the marks,"
    r" as with `sed 's/^\xef\xbb\xbf//'`"
)


def decode_text(data: bytes) -> str:
    """Decode UTF-8, or what a byte order mark names, such as the UTF-16 of Excel and PowerShell.

    Raises UnicodeDecodeError for other encodings, because a guess would change keys.
    """
    named = (encoding for marks, encoding in _ENCODINGS if data.startswith(marks))
    return data.decode(next(named, "utf-8-sig"))


def find_marked(texts: Iterable[str]) -> int | None:
    """Return the number, from 1, of the first text that begins with a byte order mark.

    The mark is invisible, so as a part of a key it would give another shard than was meant.
    """
    marked = (number for number, text in enumerate(texts, 1) if text.lstrip()[:1] == "\ufeff")
    return next(marked, None)


def line_of(error: UnicodeDecodeError) -> int:
    """Return the number of the line that could not be decoded."""
    return len(error.object[: error.start + 1].splitlines())
