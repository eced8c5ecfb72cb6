"""Tells a changed copy of a record from another record, by the objects that they share.

`dataclasses.replace` and its like call the constructor, so a copy has no mark. Equal fields prove
nothing, because two addresses can be in one city. But a copy has the very objects of its original,
and a program can get an object that the load has created only from the loaded value. Objects that
a second load returns too do not count: small numbers, enums, defaults and other constants.
"""

import functools
from collections.abc import Callable, Mapping
from itertools import chain, repeat
from typing import Any, Final

from shard_coordinator.stored.item_pairs import content_of
from shard_coordinator.stored.layouts import Column
from shard_coordinator.stored.parts import SEQUENCES, parts_of, saved_fields


class Copies:
    """Recognises copies of the records of one loaded value."""

    def __init__(self, loaded: list[Column], load_again: Callable[[], Any]) -> None:
        self._load_again: Final = load_again
        self._objects: Final[list[Any]] = []  # kept alive, so that their `id`s last
        for column in loaded:
            first = column.parts[0]
            if isinstance(first, SEQUENCES) or isinstance(column.parents[0], SEQUENCES):
                continue  # a changed item of a list never inherits
            if isinstance(first, Mapping):
                self._objects.extend(chain.from_iterable(part.values() for part in column.parts))
                continue
            for field in saved_fields(first.__class__):
                if hasattr(type(first), "__pydantic_validator__"):
                    _unshare_strings(column.parts, field.attribute)
                names = repeat(field.attribute)
                self._objects.extend(map(getattr, column.parts, names, repeat(None)))

    def is_copy(self, record: Any, original: Any) -> bool:
        """Whether both have a loaded object in the same field, or differ only by nested copies."""
        unseen, seen = [(record, original)], set()
        while unseen:
            new, old = unseen.pop()
            if type(new) is not type(old) or id(new) in seen:
                continue
            seen.add(id(new))
            ours, theirs = parts_of(new) or {}, parts_of(old) or {}
            pairs = [(ours[step], theirs[step]) for step in ours.keys() & theirs.keys()]
            if any(one is other and id(one) in self._own_ids for one, other in pairs):
                return True
            if all(_is_same(one, other) for one, other in pairs if parts_of(one) is None):
                unseen += pairs
        return False

    @functools.cached_property
    def _own_ids(self) -> set[int]:
        try:
            unseen = [self._load_again()]
        except Exception:  # noqa: BLE001 - the user's validators
            return set()
        others = {}
        while unseen:
            part = unseen.pop()
            if id(part) not in others:
                others[id(part)] = part
                unseen += (parts_of(part) or {}).values()
        return set(map(id, self._objects)) - others.keys()


def _is_same(one: Any, other: Any) -> bool:
    return one is other or content_of(one) == content_of(other)


def _unshare_strings(records: list[Any], attribute: str) -> None:
    """Pydantic's JSON parser caches strings, so that unrelated records have the same objects."""
    for record in records:
        text = getattr(record, attribute, None)
        if type(text) is str:
            object.__setattr__(record, attribute, text[:1] + text[1:])  # it may be frozen
