"""Loads a snapshot for its check, without the items that have passed an earlier check.

Pydantic needs five times as long to load a model as to save it, and a request changes few of a long
list's items. A list or dict of the type's `Plan` is therefore cut into *pieces*. A piece has passed
once its JSON has loaded as items equal to those in memory. While both stay the same, it is left out
of the text that is loaded, and the value's own items take its place in the result.

Whether a snapshot loads is thus still decided by the type's own validator, and from the snapshot's
own bytes. It cannot be decided from the value, which a thread may have changed since.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import msgspec

from shard_coordinator.stored.codec.codecs import LARGE_BYTES
from shard_coordinator.stored.codec.contents import digest_of
from shard_coordinator.stored.codec.differences import is_equal
from shard_coordinator.stored.codec.json_values import raw_members
from shard_coordinator.stored.codec.parts import without_root_model
from shard_coordinator.stored.codec.pydantic_schemas import Plan

_PIECES_MAX: Final = 16  # per container; a piece has a fixed cost, and a changed one is loaded
_ITEMS: Final = msgspec.json.Decoder(list[msgspec.Raw])
_flatten: Final = chain.from_iterable

Fields = tuple[str, ...]
"""The names that lead from the value to a container."""


class _Piece(NamedTuple):
    items: list[Any]  # of a dict, its pairs
    forms: list[Any]  # the same in the snapshot
    digest: bytes | None  # of both, and of their place
    has_passed: bool


class PartialLoader:
    """Remembers the pieces of one key that have passed."""

    __slots__ = ("_passed",)

    def __init__(self) -> None:
        self._passed: frozenset[bytes | None] = frozenset()

    def load(self, value: Any, snapshot: bytes, plan: Plan, decode: Callable[[bytes], Any]) -> Any:
        """Return what `decode` would, but with some of the value's own items in place of copies."""
        if plan is not None and len(snapshot) >= LARGE_BYTES:
            # The whole load gives an error its right path, and accepts NaN, which msgspec does not.
            with contextlib.suppress(Exception):
                containers: dict[Fields, list[_Piece]] = {}
                document = self._reduce(value, msgspec.Raw(snapshot), plan, (), containers)
                loaded = decode(msgspec.json.encode(document))
                passed = [_complete(_part_at(loaded, at), containers[at]) for at in containers]
                self._passed = frozenset(_flatten(passed)) - {None}
                return loaded
        return decode(snapshot)

    def _reduce(
        self,
        part: Any,
        form: msgspec.Raw,
        plan: Plan,
        fields: Fields,
        containers: dict[Fields, list[_Piece]],
    ) -> Any:
        """Return the form without the pieces that have passed, and note all in `containers`."""
        part = without_root_model(part)
        if len(form) < LARGE_BYTES:
            return form
        if isinstance(plan, dict):
            members = raw_members(form)
            for name in plan.keys() & members.keys():
                members[name] = self._reduce(
                    getattr(part, name), members[name], plan[name], (*fields, name), containers
                )
            return members
        forms = _entries(_ITEMS.decode(form) if plan is list else raw_members(form))
        if plan is None or not isinstance(part, plan) or len(items := _entries(part)) != len(forms):
            return form
        size = 1 << (len(items) // _PIECES_MAX).bit_length()  # mostly the same after an `append`
        containers[fields] = pieces = [
            self._piece(fields, plan, items[start : start + size], forms[start : start + size])
            for start in range(0, len(items), size)
        ]
        return plan(_flatten(piece.forms for piece in pieces if not piece.has_passed))

    def _piece(self, fields: Fields, kind: type, items: list[Any], forms: list[Any]) -> _Piece:
        text = msgspec.json.encode([fields, forms])
        contents = digest_of(kind(items), len(text))
        digest = contents and hashlib.sha256(contents + text).digest()
        return _Piece(items, forms, digest, digest in self._passed)


def _complete(container: Any, pieces: list[_Piece]) -> Iterable[bytes | None]:
    """Add the pieces that were left out to a loaded container. Return those that have passed."""
    if len(container) != sum(len(piece.items) for piece in pieces if not piece.has_passed):
        raise ValueError("the load has added or removed items")
    loaded, entries, passed = iter(_entries(container)), [], []
    for piece in pieces:
        items = piece.items if piece.has_passed else list(islice(loaded, len(piece.items)))
        entries += items
        if is_equal(piece.items, items):
            passed.append(piece.digest)
    container.clear()
    if isinstance(container, dict):
        container.update(entries)
    else:
        container.extend(entries)
    return passed


def _entries(container: Any) -> list[Any]:
    return list(container.items() if isinstance(container, dict) else container)


def _part_at(value: Any, fields: Fields) -> Any:
    for name in fields:
        value = getattr(without_root_model(value), name)
    return without_root_model(value)
