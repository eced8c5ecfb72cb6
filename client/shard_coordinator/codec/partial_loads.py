"""Loads a snapshot for its check, without the items that have passed an earlier check.

A model or a dataclass takes several times as long to load as to save, and a request changes few of
a long list's items. A list or dict of the type's `Plan` is therefore cut into *pieces*. A piece has
passed once its JSON has loaded as items equal to those in memory. While both stay the same, it is
left out of the text that is loaded, and the value's own items take its place in the result.

Whether a snapshot loads is thus still decided by the type's own validator, and from the snapshot's
own bytes. It cannot be decided from the value, which a thread may have changed since.
"""

import contextlib
import hashlib
from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import msgspec

from shard_coordinator.codec.codecs import LARGE_BYTES
from shard_coordinator.codec.contents import digest_of
from shard_coordinator.codec.differences import is_equal, require_true_row
from shard_coordinator.codec.json_values import raw_members
from shard_coordinator.codec.parts import Plan, without_root_model

_PIECES_MAX: Final = 16  # per container; a piece has a fixed cost, and a changed one is loaded
# Pieces only add work for a key that is checked once, or whose items all change each time. They are
# therefore tried at the second and third of every few loads, until one of them is left out.
_LOADS_PER_TRIAL: Final = 16
_TRIAL: Final = range(1, 3)
_ITEMS: Final = msgspec.json.Decoder(list[msgspec.Raw])
_flatten: Final = chain.from_iterable

Fields = tuple[str, ...]
"""The names that lead from the value to a container."""


class _Piece(NamedTuple):
    items: Any  # a list or a dict
    forms: list[Any]  # the same in the snapshot; of a dict, its pairs
    contents: bytes | None  # the digest of the items
    size: int
    digest: bytes | None  # of the items, the forms and their place
    has_passed: bool


class PartialLoader:
    """Remembers the pieces of one key that have passed."""

    __slots__ = ("_misses", "_passed")

    def __init__(self) -> None:
        self._passed: frozenset[bytes | None] = frozenset()
        self._misses = 0  # counts the loads that have left nothing out

    def load(self, value: Any, snapshot: bytes, plan: Plan, decode: Callable[[bytes], Any]) -> Any:
        """Return what `decode` would, but with some of the value's own items in place of copies."""
        if plan is None or len(snapshot) < LARGE_BYTES:
            return decode(snapshot)
        is_tried = self._misses % _LOADS_PER_TRIAL in _TRIAL
        self._misses += 1
        if is_tried:
            # The whole load gives an error its right path, and accepts NaN, which msgspec does not.
            with contextlib.suppress(Exception):
                return self._load_partly(value, snapshot, plan, decode)
        return decode(snapshot)

    def _load_partly(
        self, value: Any, snapshot: bytes, plan: Plan, decode: Callable[[bytes], Any]
    ) -> Any:
        containers: dict[Fields, list[_Piece]] = {}
        document = self._reduce(value, msgspec.Raw(snapshot), plan, (), containers)
        if any(piece.has_passed for piece in _flatten(containers.values())):
            self._misses = _TRIAL.start
        loaded = decode(msgspec.json.encode(document))
        passed = [_complete(_part_at(loaded, at), pieces) for at, pieces in containers.items()]
        self._passed = frozenset(_flatten(passed)) - {None}
        return loaded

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
            self._piece(fields, plan(items[start : start + size]), forms[start : start + size])
            for start in range(0, len(items), size)
        ]
        return plan(_flatten(piece.forms for piece in pieces if not piece.has_passed))

    def _piece(self, fields: Fields, items: Any, forms: list[Any]) -> _Piece:
        text = msgspec.json.encode([fields, forms])
        contents = digest_of(items, len(text))
        digest = contents and hashlib.sha256(contents + text).digest()
        return _Piece(items, forms, contents, len(text), digest, digest in self._passed)


def _complete(container: Any, pieces: list[_Piece]) -> Iterable[bytes | None]:
    """Add the pieces that were left out to a loaded container. Return those that have passed."""
    if len(container) != sum(len(piece.items) for piece in pieces if not piece.has_passed):
        raise ValueError("the load has added or removed items")
    loaded, passed = iter(_entries(container)), []
    add = container.update if isinstance(container, dict) else container.extend
    container.clear()
    for piece in pieces:
        items = piece.items
        if not piece.has_passed:
            items = type(items)(islice(loaded, len(items)))
        add(items)
        if piece.has_passed or _has_come_back(piece, items):
            passed.append(piece.digest)
    return passed


def _has_come_back(piece: _Piece, loaded: Any) -> bool:
    if digest_of(loaded, piece.size) == piece.contents:
        return True
    try:
        require_true_row(piece.items, loaded, [])  # the items' own `==` may ignore a secret
    except ValueError:
        return False
    return is_equal(piece.items, loaded)


def _entries(container: Any) -> list[Any]:
    return list(container.items() if isinstance(container, dict) else container)


def _part_at(value: Any, fields: Fields) -> Any:
    for name in fields:
        value = getattr(without_root_model(value), name)
    return without_root_model(value)
