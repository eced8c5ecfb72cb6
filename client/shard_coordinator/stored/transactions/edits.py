"""The change of one part, which can be made and undone.

An edit touches only the fields that differ. A handler in a thread can change the same part at any
moment, and a write of all fields would erase that change.
"""

import contextlib
from collections.abc import Iterable
from itertools import chain, compress, count, filterfalse, repeat
from operator import is_not
from typing import Any, Final, NamedTuple

from shard_coordinator.stored.transactions.readings import are_identical, parts_among, parts_only_in
from shard_coordinator.stored.transactions.shapes import MISSING, Lazy, Named, Shape, flatten

_PLAIN_KEYS: Final = frozenset({str, bytes})  # two equal ones cannot be told apart
_UNDO_ATTEMPTS: Final = 100  # one fails only if a thread writes within its few statements


class ConflictError(Exception):
    """Other code has changed what the draft changes too. The message names it."""


class Splice(NamedTuple):
    """Replaces a range of a sequence."""

    start: int
    stop: int
    children: list[Any]

    def leaving(self, fields: Any) -> list[Any]:
        """Return the parts that the edit takes out of a part that has these fields."""
        return parts_only_in(fields[self.start : self.stop], self.children)

    def inverse(self, _shape: Any, before: Any, now: Any) -> Splice:
        """See `Write.undo`. If a thread has rearranged the range itself, that stays as it is."""
        start, stop = self.start, self.start + len(self.children)
        former, present = before[start : self.stop], now[start:stop]
        later = _splice([*before[:start], *self.children, *before[self.stop :]], now)
        if later.start >= stop:
            return Splice(start, stop, former)
        if later.stop <= start:  # the range has moved
            shift = len(later.children) - (later.stop - later.start)
            return Splice(start + shift, stop + shift, former)
        if present and len(present) == len(self.children):
            if are_identical(present, self.children):
                return Splice(start, stop, former)
            if len(former) == len(present) and len(before) == len(now):
                items = zip(former, self.children, present, strict=True)
                return Splice(start, stop, [old if it is ours else it for old, ours, it in items])
        return Splice(0, 0, [])

    def conflict(self, before: Any, now: Any) -> str | None:
        """Name what both this edit and the step from `before` to `now` change."""
        is_same = len(before) == len(now) and are_identical(before, now)
        return None if is_same else "a list"

    def checks(self, shape: Any, part: Any, fields: Any) -> list[Lazy]:
        """Check that the edit still fits a part that had these fields."""
        return [shape.can_splice(part, fields)]

    def steps(self, shape: Any, part: Any) -> list[Lazy]:
        """Change the part."""
        return [shape.splice(part, slice(self.start, self.stop), self.children)]


class Update(NamedTuple):
    """Removes named fields, sets others, and moves some to the end. A dict's order is saved too.

    A key that an equal one replaces, as 1.0 does 1, is both removed and set.
    """

    removed: list[Any]
    names: list[Any]
    children: list[Any]
    moved: list[Any]

    @property
    def _touched(self) -> list[Any]:
        return self.removed + self.names

    def leaving(self, fields: Any) -> list[Any]:
        """Return the parts that the edit takes out of their fields, or removes as keys."""
        return parts_among([*self.removed, *map(fields.get, self._touched)])

    def inverse(self, shape: Any, before: Any, now: Any) -> Update:
        """See `Write.undo`."""
        written = dict.fromkeys(self.removed, MISSING)
        written.update(zip(self.names, self.children, strict=True))
        intact = {name for name, child in written.items() if now.get(name, MISSING) is child}
        added = [name for name in self.names if name in intact and name not in before]
        replaced_keys = intact.intersection(self.removed, self.names)
        restored = [*filter(intact.__contains__, before)]
        moved = list(before) if shape.is_ordered and (self.moved or self.removed) else []
        return Update([*added, *replaced_keys], restored, [*map(before.get, restored)], moved)

    def conflict(self, before: Any, now: Any) -> str | None:
        """Name what both this edit and the step from `before` to `now` change."""
        for name in self._touched:
            if before.get(name, MISSING) is not now.get(name, MISSING):
                return f"the field {name!r:.60}"
        return None

    def checks(self, shape: Any, part: Any, fields: Any) -> list[Lazy]:
        """Check that the edit still fits a part that had these fields."""
        return [shape.holds(part, name, fields.get(name, MISSING)) for name in self._touched]

    def steps(self, shape: Any, part: Any) -> list[Lazy]:
        """Change the part."""
        steps = [*map(shape.remove, repeat(part), self.removed)]
        steps += map(shape.put, repeat(part), self.names, self.children)
        if self.moved:
            steps.append(shape.move_to_end(part, self.moved))
        return steps


Edit = Splice | Update


class Write(NamedTuple):
    """An edit, and the part that it is for."""

    shape: Shape
    part: Any
    fields: Any  # of the part, before the edit
    edit: Edit

    def undo(self) -> None:
        """Give the part its former fields, except those that a thread has changed since."""
        shape, part, before, edit = self
        for _ in range(_UNDO_ATTEMPTS):
            now = shape.fields(part)
            with contextlib.suppress(ConflictError):
                make_all([Write(shape, part, now, edit.inverse(shape, before, now))])
                return


def make_all(writes: Iterable[Write]) -> None:
    """Make all the writes, or raise `ConflictError` if a thread has changed one of their fields.

    Finding a block's changes takes long enough for a thread to run. A check before each write is
    not enough: Python can switch threads between any two calls, and a conflict at the second write
    comes after the thread may have built on the first. So the last line has built-in functions do
    all checks and then all steps. It runs no Python code, apart from a key's own `__hash__`, so
    under the GIL no thread runs meanwhile.
    """
    checks: list[Lazy] = []
    steps: list[Lazy] = []
    for shape, part, fields, edit in writes:
        checks += edit.checks(shape, part, fields)
        steps += edit.steps(shape, part)
    steps_if_checked = compress([flatten(steps)], map(all, [flatten(checks)]))
    try:
        is_made = bool([*map(list, steps_if_checked)])
    except AttributeError:  # the check of a slot that a thread has deleted
        is_made = False
    if not is_made:
        raise ConflictError("a field or a list")


def edit_between(shape: Shape, old: Any, new: Any) -> Edit:
    """Return the edit that turns one set of fields into another."""
    return _update(shape, old, new) if isinstance(shape, Named) else _splice(old, new)


def _splice(old: list[Any], new: list[Any]) -> Splice:
    shorter = min(len(old), len(new))
    same_at_start = _first_difference(old, new, shorter)
    same_at_end = _first_difference(reversed(old), reversed(new), shorter)
    same_at_end = min(same_at_end, shorter - same_at_start)
    children = new[same_at_start : len(new) - same_at_end]
    return Splice(same_at_start, len(old) - same_at_end, children)


def _first_difference(old: Iterable[Any], new: Iterable[Any], default: int) -> int:
    return next(compress(count(), map(is_not, old, new)), default)


def _update(shape: Named, old: dict[Any, Any], new: dict[Any, Any]) -> Update:
    is_changed = map(is_not, new.values(), map(old.get, new, repeat(MISSING)))
    assigned = dict(compress(new.items(), is_changed))
    if len(old) <= len(new) and are_identical(old, new):  # any new names are at the end
        return Update([], list(assigned), list(assigned.values()), [])
    removed = [*filterfalse(new.__contains__, old)]
    moved = []
    if shape.is_ordered:
        for old_key, new_key in _replaced_keys(old, new):
            removed.append(old_key)
            assigned[new_key] = new[new_key]
        moved = _moved(old, new, set(removed), assigned)
    return Update(removed, list(assigned), list(assigned.values()), moved)


def _replaced_keys(old: dict[Any, Any], new: dict[Any, Any]) -> list[tuple[Any, Any]]:
    """Return pairs of keys that are equal, but not the same."""
    if _PLAIN_KEYS.issuperset(map(type, chain(old, new))):
        return []
    old_keys = dict(zip(old, old, strict=True))
    differing = compress(new, map(is_not, new, map(old_keys.get, new, new)))
    return [(old_keys[key], key) for key in differing if not _is_same_key(old_keys[key], key)]


def _is_same_key(old: Any, new: Any) -> bool:
    return type(old) is type(new) and type(old) in (*_PLAIN_KEYS, int)


def _moved(
    old: dict[Any, Any], new: dict[Any, Any], removed: set[Any], assigned: dict[Any, Any]
) -> list[Any]:
    """Return the names from the first one on that the changes alone would put in a wrong place."""
    appended = [name for name in assigned if name in removed or name not in old]
    order = [*filterfalse(removed.__contains__, old), *appended]
    return list(new)[_first_difference(order, new, len(new)) :]
