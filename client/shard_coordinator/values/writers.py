"""Gives msgspec a value in the form in which it arrives as it is.

msgspec encodes a value without looking at its declared type, and loses whatever MessagePack cannot
say. So each declared type has a `Writer`, which returns a part's *form*. Usually that is the part
itself, and nothing is copied. A part that needs more gets a mark, and one that cannot arrive as it
is raises `MisfitError`.

A part of another class is converted to the declared one if that loses nothing, as with an int for a
float. The reader refuses what it cannot convert, so most scalars need no writer at all.
"""

import builtins
import enum
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import UTC, datetime, time
from itertools import chain, repeat
from operator import attrgetter, is_
from types import GenericAlias
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from shard_coordinator.codec.parts import attributes_of
from shard_coordinator.codec.plain_values import in_own_order
from shard_coordinator.values.descriptions import SCALARS, SEQUENCES, TEXT_KINDS, describe
from shard_coordinator.values.marks import Code, Mark, encode_form
from shard_coordinator.values.misfits import MisfitError
from shard_coordinator.values.part_annotations import annotation_of, classes_of
from shard_coordinator.values.zones import describe_time, needs_description

DICTS: Final[Any] = (dict, getattr(builtins, "frozendict", dict))  # since Python 3.15
_NONE: Final = type(None)
_FEW_ITEMS: Final = 8  # with more, it pays to ask `are_plain`
_PLAIN_ZONES: Final = frozenset({id(None), id(UTC)})


class Writer:
    """The writer of a type whose values are all their own forms."""

    plain_kinds: frozenset[type] = frozenset()
    """Classes whose instances are their own forms, which saves a call of `form`."""

    def form(self, value: Any) -> Any:
        """Return the value itself unless a part has another form. Raises `MisfitError`."""
        return value

    def are_plain(self, values: Collection[Any]) -> bool:
        """Whether loops in C can tell that each value is its own form."""
        return self is AS_IT_IS or self.plain_kinds.issuperset(map(type, values))


AS_IT_IS: Final = Writer()


def forms_of(writers: Iterable[Writer], parts: Any, steps: Iterable[Any]) -> Any:
    """Return `parts` itself, unless one has another form."""
    forms: list[Any] = []
    try:
        for writer, part in zip(writers, parts, strict=False):
            forms.append(writer.form(part))
    except MisfitError as misfit:
        raise misfit.within(list(steps)[len(forms)]) from None
    return parts if all(map(is_, forms, parts)) else forms


def _column(writer: Writer, parts: Any, steps: Iterable[Any]) -> Any:
    if writer is AS_IT_IS or writer.plain_kinds.issuperset(map(type, parts)):
        return parts
    is_plain = len(parts) > _FEW_ITEMS and writer.are_plain(parts)
    return parts if is_plain else forms_of(repeat(writer), parts, steps)


class FloatWriter(Writer):
    """Takes an int only if a float can hold it."""

    plain_kinds = frozenset({float})

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if type(value) is int and abs(value) > 1 << 53 and float(value) != value:
            raise MisfitError(value, "has more digits than the declared float can hold")
        return value


class TimeWriter(Writer):
    """For a `datetime` or a `time`."""

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if type(value) not in (datetime, time) or not needs_description(value):
            return value
        try:
            return Mark(Code.DESCRIBED, ("zoned", describe_time(value)))
        except TypeError as error:
            raise MisfitError(value, f"cannot be sent: {error}") from None

    def are_plain(self, values: Collection[Any]) -> bool:
        """See `Writer`."""
        return (
            {datetime, time}.issuperset(map(type, values))
            and _PLAIN_ZONES.issuperset(map(id, map(attrgetter("tzinfo"), values)))
            and not any(map(attrgetter("fold"), values))
        )


class EnumWriter(Writer):
    """Refuses a member of another enum, whose value would mean something else."""

    def __init__(self, kind: type) -> None:
        self._kind: Final = kind
        self.plain_kinds = frozenset({kind, str, int})

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if isinstance(value, enum.Enum) and type(value) is not self._kind:
            own = getattr(self._kind, value.name or "", None)
            is_copy = type(value).__name__ == self._kind.__name__
            if not is_copy and getattr(own, "value", None) != value.value:
                raise MisfitError(value, f"is no {self._kind.__name__}")
            if isinstance(own, enum.Enum) and own.value != value.value:
                raise MisfitError(value, f"has another value in this {self._kind.__name__}")
        return value


class SequenceWriter(Writer):
    """For a list, a set, or a tuple of any length."""

    def __init__(self, item: Writer) -> None:
        self._item: Final = item

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if not isinstance(value, SEQUENCES):
            return value
        return _column(self._item, value, range(len(value)))

    def are_plain(self, values: Collection[Any]) -> bool:
        """See `Writer`."""
        are_sequences = set(map(type, values)).issubset(SEQUENCES)
        return are_sequences and self._item.are_plain(list(chain.from_iterable(values)))


class TupleWriter(Writer):
    """For a tuple with a type for each item, which may also have a name."""

    def __init__(self, items: Sequence[Writer], named: Any = None) -> None:
        self._items: Final = items
        self._named: Final = named

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if not isinstance(value, SEQUENCES):
            return value
        if self._named and getattr(value, "_fields", None) not in (None, self._named._fields):
            raise MisfitError(value, f"has other fields than {self._named.__name__}")
        return forms_of(chain(self._items, repeat(AS_IT_IS)), value, range(len(value)))


class MappingWriter(Writer):
    """For a dict. It also takes a subclass, in that one's own order, and a record."""

    def __init__(self, key: Writer, item: Writer, key_info: Any) -> None:
        self._key: Final = key
        self._item: Final = item
        self._key_kinds: Final = classes_of(key_info)
        self._key_set: Final = GenericAlias(set, annotation_of(key_info))
        self._converts_keys: Final = not isinstance(key, UntypedWriter)

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        entries = value if type(value) is dict else entries_of(value)
        if entries is None:
            return value
        keys, items = entries.keys(), entries.values()
        new_keys, new_items = _column(self._key, keys, keys), _column(self._item, items, keys)
        if new_keys is not keys:
            pairs = zip(new_keys, keys, strict=True)
            new_keys = [key if new is key else Mark(Code.KEY, new) for new, key in pairs]
        elif not self._stay_apart(keys):  # the reader checks those with marks
            raise MisfitError(value, "has two keys that would become one in the declared type")
        elif new_items is items:
            return entries
        return dict(zip(new_keys, new_items, strict=True))

    def _are_declared(self, keys: Iterable[Any]) -> bool:
        return not self._converts_keys or self._key_kinds.issuperset(map(type, keys))

    def _stay_apart(self, keys: Collection[Any]) -> bool:
        """A conversion may make two keys equal, such as a UUID and its text."""
        if len(keys) < 2 or self._are_declared(keys):
            return True
        try:
            converted = msgspec.msgpack.decode(encode_form(list(keys)), type=self._key_set)
        except Exception:  # noqa: BLE001 - the encoder or the reader names such a key
            return True
        return len(converted) == len(keys)

    def are_plain(self, values: Collection[Any]) -> bool:
        """See `Writer`."""
        return (
            {dict}.issuperset(map(type, values))
            and self._key.are_plain(keys := list(chain.from_iterable(values)))
            and self._are_declared(keys)
            and self._item.are_plain(list(chain.from_iterable(map(dict.values, values))))
        )


def entries_of(value: Any) -> dict[Any, Any] | None:
    """Return the entries of any kind of dict, or the fields of a record."""
    if isinstance(value, DICTS):
        return in_own_order(value) if isinstance(value, dict) else dict(value)
    if (names := attributes_of(value.__class__)) is None or hasattr(type(value), "model_fields"):
        return None
    keys = getattr(value, "__struct_encode_fields__", names)
    parts = zip(keys, (getattr(value, name, msgspec.UNSET) for name in names), strict=True)
    return {key: part for key, part in parts if part is not msgspec.UNSET}


class UnionWriter(Writer):
    """`choose` returns the writer of the member that the reader will take a value for."""

    def __init__(self, members: Sequence[Writer], choose: Callable[[Any], Writer]) -> None:
        self._choose: Final = choose
        self._chosen: Final[dict[type, Writer]] = {}
        kinds = {kind for member in members for kind in member.plain_kinds}
        self.plain_kinds = frozenset({_NONE, str, bool, *kinds})

    def _writer_of(self, value: Any) -> Writer:
        if (writer := self._chosen.get(type(value))) is None:
            writer = self._choose(value)
            if not isinstance(value, (*DICTS, *SEQUENCES)):  # its tag may decide
                self._chosen[type(value)] = writer
        return writer

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        return value if value is None else self._writer_of(value).form(value)

    def are_plain(self, values: Collection[Any]) -> bool:
        """See `Writer`."""
        for kind in set(map(type, values)) - self.plain_kinds:
            group = [value for value in values if type(value) is kind]
            if not (kind in self._chosen and self._chosen[kind].are_plain(group)):
                return False
        return True


class UntypedWriter(Writer):
    """For `Any`. The reader cannot convert such a part, so it must be told the part's class."""

    plain_kinds = SCALARS

    def __init__(self, *, is_request: bool) -> None:
        self._is_request: Final = is_request

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if type(value) in SCALARS or self._is_plain(value):
            return value
        return Mark(Code.DESCRIBED, describe(value, _describe_as_base))

    def _is_plain(self, value: Any) -> bool:
        """Whether the part needs no description."""
        kind = type(value)
        if kind is dict or issubclass(kind, DICTS):
            is_plain = self._has_plain(value, value) & self._has_plain(value.values(), value)
            return is_plain and kind is dict
        if issubclass(kind, SEQUENCES):
            return self._has_plain(value, range(len(value))) and kind is list
        if kind in (bytearray, memoryview, Ext):
            return False
        if issubclass(kind, enum.Enum) and issubclass(kind, str | int):
            return False
        if kind is datetime and value.utcoffset() is not None:
            return not needs_description(value)
        # A handler of 0.21.0 has got these as text. If it compares one with a text that it has
        # saved, the exact value would silently make it repeat work.
        if issubclass(kind, TEXT_KINDS) and not self._is_request:
            TimeWriter().form(value)
            return False
        remedy = "declare its type, or convert it, as with `msgspec.to_builtins`"
        raise MisfitError(value, f"has no declared type, and cannot arrive as it is; {remedy}")

    def _has_plain(self, parts: Any, steps: Iterable[Any]) -> bool:
        if SCALARS.issuperset(map(type, parts)):
            return True
        are_plain = True
        for step, part in zip(steps, parts, strict=True):
            try:
                are_plain &= type(part) in SCALARS or self._is_plain(part)
            except MisfitError as misfit:
                raise misfit.within(step) from None
        return are_plain


def _describe_as_base(value: Any) -> object:
    """A library's own subclass, such as a driver's row or UUID, arrives as its equal base."""
    if isinstance(value, DICTS):
        return describe(entries_of(value), _describe_as_base)
    for base in SEQUENCES:
        if isinstance(value, base):
            return describe(base(value), _describe_as_base)
    if isinstance(value, memoryview):
        return bytes(value)
    base = next(one for one in TEXT_KINDS if isinstance(value, one))  # type: ignore[assignment]
    return base.__name__, msgspec.to_builtins(value)
