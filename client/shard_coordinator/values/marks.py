"""The bytes of a value.

Most values are plain MessagePack, as in 0.21.0, which msgspec decodes straight into their type. Any
other begins with a byte that MessagePack does not use, and a byte of flags. Its parts may then have
*marks*, which are extensions of MessagePack that say what plain data cannot.

Receipts store these bytes, so no code or flag may ever change its meaning.
"""

import contextlib
import copy
import enum
from collections.abc import Callable
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from shard_coordinator.codec import json_values
from shard_coordinator.values.descriptions import SCALARS, rebuild

HEADER: Final = 0xC1
HAS_MARKS: Final = 1
KEEPS_FIELDS: Final = 2
"""The sender's `__post_init__` has run on each record, so the reader's must change no field."""


class Code(enum.IntEnum):
    """What a mark says of its form."""

    DESCRIBED = 101  # it is a description, see `descriptions`
    KEY = 102  # it is a dict's key, which could not be hashed without its type
    INPUT = 103  # it stands for a record, whose class has not yet seen it
    SUBCLASS = 104  # it is that of a subclass's instance; the detail is a `Subclass`
    MODEL = 105  # it is Pydantic's JSON; the detail has `model_notes`, and a `Subclass` or None


_CODES: Final = frozenset(Code)


class Mark:
    """A part with a mark. Unlike its form, it can always be a dict's key."""

    __slots__ = ("code", "detail", "form")

    def __init__(self, code: int, form: Any, detail: Any = None) -> None:
        self.code: Final = code
        self.form: Final = form
        self.detail: Final = detail

    def plain_form(self) -> Any:
        """Return the part as plain data, in which there may be further marks."""
        return json_values.decode(self.form) if self.code == Code.MODEL else self.form


def _extension(mark: Any) -> Ext:
    if type(mark) is not Mark:
        raise TypeError(f"a {type(mark).__name__} cannot be encoded")
    return Ext(int(mark.code), encode_form((mark.form, mark.detail)))


encode_form: Final[Callable[[Any], bytes]] = msgspec.msgpack.Encoder(enc_hook=_extension).encode


class Forms:
    """A value that is decoded without its type. Its described parts are already rebuilt."""

    def __init__(self, data: bytes) -> None:
        self.has_marks = False
        if data[0] != HEADER:
            self.root = msgspec.msgpack.decode(data)
        else:
            hook = self._extension if data[1] & HAS_MARKS else None
            self.root = msgspec.msgpack.decode(memoryview(data)[2:], ext_hook=hook)

    def _extension(self, code: int, data: memoryview) -> Any:
        if code not in _CODES:  # within a `Raw`
            return Ext(code, bytes(data))
        form, detail = msgspec.msgpack.decode(data, ext_hook=self._extension)
        if code == Code.DESCRIBED:
            return rebuild(form)
        self.has_marks = True
        return Mark(code, form, detail)


def without_marks(form: Any) -> Any:
    """Return a copy that shares no mutable part with the form."""
    kind = type(form)
    if kind in SCALARS:
        return form
    if kind is Mark:
        return without_marks(form.plain_form())
    if kind is list:
        return [*map(without_marks, form)]
    if kind is dict:
        return {as_key(without_marks(key)): without_marks(part) for key, part in form.items()}
    return copy.deepcopy(form) if isinstance(form, dict | tuple | set | bytearray) else form


def as_key(form: Any) -> Any:
    """Return the form with tuples for its lists, as MessagePack's decoder makes a key."""
    return tuple(map(as_key, form)) if type(form) is list else form


encode_plain: Final = msgspec.msgpack.Encoder(enc_hook=Mark.plain_form).encode
"""Encodes a decoded form without its marks."""


def for_old_worker(data: bytes) -> bytes:
    """Return a value as 0.21.0 sends it. One that has no such form stays, and is refused there."""
    if data and data[0] == HEADER:
        with contextlib.suppress(Exception):  # such as a model's integer above 64 bits
            return encode_plain(Forms(data).root) if data[1] & HAS_MARKS else data[2:]
    return data
