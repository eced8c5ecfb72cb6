"""Decides which items of two lists stand for each other, when their order may differ."""

import operator
from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping
from typing import Any

from shard_coordinator.codec import json_values
from shard_coordinator.codec.json_values import JSON_SCALARS
from shard_coordinator.codec.parts import parts_of, step_text

Items = Mapping[int, Any]  # by index


def pair_with_json(items: Items, json_items: Items) -> dict[int, int]:
    """Return each item's index in its JSON form. A set or a validator can change the order."""
    ours = {index: _scalars(item) for index, item in items.items()}
    theirs = {index: _scalars(item) for index, item in json_items.items()}
    names = list(next(iter(ours.values()), ()))
    for scalars in (*ours.values(), *theirs.values()):
        names = [name for name in names if name in scalars]
    pairing = _Pairing(ours, theirs)
    pairing.pair_by(lambda scalars: tuple(scalars[name] for name in names))
    for name in names:  # a validator has changed some of the fields
        pairing.pair_by(operator.itemgetter(name), only_unique=True)
    if len(items) == len(json_items):
        pairing.pair_by(lambda _scalars: None)
    return pairing.pairs


def pair_with_originals(items: Items, originals: Items) -> dict[int, int]:
    """Return the index of the original of each item that is an unchanged copy.

    Neither a position nor a shared field identifies an item, because one item may have been
    removed and a similar one added.
    """
    ours = {index: content_of(item) for index, item in items.items()}
    theirs = {index: content_of(item) for index, item in originals.items()}
    if ours == theirs:
        return {index: index for index in ours}
    pairing = _Pairing(ours, theirs)
    pairing.pair_by(lambda content: content, only_unique=True)
    return pairing.pairs


class _Pairing:
    def __init__(self, ours: Items, theirs: Items) -> None:
        self.pairs: dict[int, int] = {}
        self._ours, self._theirs = ours, theirs

    def pair_by(self, label: Callable[[Any], Hashable], *, only_unique: bool = False) -> None:
        """Pair the items that have equal labels and no partner yet, in their order."""
        if len(self.pairs) == min(len(self._ours), len(self._theirs)):
            return
        taken, their_groups = set(self.pairs.values()), _group(self._theirs, label)
        for key, ours in _group(self._ours, label).items():
            theirs = their_groups[key]
            if only_unique and (len(ours), len(theirs)) != (1, 1):
                continue
            our_free = [index for index in ours if index not in self.pairs]
            their_free = [index for index in theirs if index not in taken]
            self.pairs.update(zip(our_free, their_free, strict=False))


def _group(items: Items, label: Callable[[Any], Hashable]) -> defaultdict[Hashable, list[int]]:
    groups = defaultdict(list)
    for index, item in items.items():
        groups[label(item)].append(index)
    return groups


def _scalars(item: Any) -> dict[Any, str]:
    scalars = {}
    for step, part in (parts_of(item) or {}).items():
        if type(part) in JSON_SCALARS:
            scalars[step] = str(part)
        elif parts_of(part) is None:
            scalars[step] = step_text(part)
    return scalars


def content_of(item: Any) -> Hashable:
    """Return what is saved of the item. Its own `==` may ignore fields."""
    try:
        return json_values.encode(json_values.to_builtins(item))
    except TypeError, ValueError:  # only the enclosing model can serialise it
        return repr(item)
