"""Keeps the fields of a row that the store's type does not declare, as a later release adds them.

The value has no room for such fields, so they are kept beside it, by the `id` of their record. They
follow that record when it moves within the value. A new record inherits them only if it replaces
the whole value, or is an unchanged copy in the same place.

Pydantic's aliases and computed fields count as declared, so a write removes them from the row. A
former name that a validator reads is removed once it would override the new field. If a validator
changes a dict's keys, the unknown fields below them are dropped.
"""

from collections.abc import Callable, Container, Iterable, Mapping
from itertools import chain
from typing import Any, Final

from shard_coordinator.codec import json_values
from shard_coordinator.codec.item_pairs import content_of, pair_with_originals
from shard_coordinator.codec.json_values import Path
from shard_coordinator.codec.layouts import Column, Layout, forms_by_step
from shard_coordinator.codec.parts import SEQUENCES, declared_steps, is_container

Field = tuple[type, Any]
"""A record's class, and the name of a field that this class lacks."""

Warn = Callable[[Path, str], None]
"""Gets a path, and the names of unknown fields there."""

_Contents = dict[int, dict[Any, Any]]
"""The JSON values of unknown fields, by the `id` of their record and their name."""

_NAMES_PER_COLUMN_MAX: Final = 16  # with more, a pass over all records for each name is too slow


class UnknownFields:
    """The unknown fields of one key."""

    def __init__(self, value: Any, row: Any, typed_dicts: list[Any], on_loss: Warn) -> None:
        """Take the unknown fields out of `row`, from which the value was just loaded.

        The type's `TypedDict`s are needed because their values are plain dicts.
        """
        self.fields: Final[dict[Field, None]] = {}
        """The distinct fields that the row had."""
        self._typed_dicts: Final = typed_dicts
        self._on_loss: Final = on_loss
        self._layout = Layout(value, row, has_aliases=True)
        self._contents: _Contents = {}
        for column in self._layout.columns:
            self._take_from(column)
        self._unmatched: Final = [(part, _names_in(rest)) for part, rest in self._layout.unmatched]
        self._layout.release_document()
        # These stay, because a record may be out of the value during one snapshot.
        self._loaded_layout: Final = self._layout
        self._loaded_contents: Final = self._contents

    def _take_from(self, column: Column) -> None:
        first = column.parts[0]
        if isinstance(first, SEQUENCES):
            return
        records, forms = column.parts, forms_by_step(column)
        declared = declared_steps(first.__class__)
        names = [name for name in dict.fromkeys(chain.from_iterable(forms)) if name not in declared]
        # Each dict has names of its own, as does a Pydantic model with `extra="allow"`.
        is_open = isinstance(first, Mapping) or getattr(first, "model_extra", None) is not None
        if not is_open and len(names) <= _NAMES_PER_COLUMN_MAX:
            self._take(records, forms, names)
            return
        for record, form in zip(records, forms, strict=True):
            if self._is_record(record):
                own = getattr(record, "model_extra", record) if is_open else ()
                names = [name for name in form if name not in own and name not in declared]
                self._take([record], [form], names)

    def _take(self, records: list[Any], forms: list[dict[Any, Any]], names: list[Any]) -> None:
        for name in names:
            self.fields[type(records[0]), name] = None
            for owner, form in zip(map(id, records), forms, strict=True):
                if name in form:
                    self._contents.setdefault(owner, {})[name] = form.pop(name)

    def _is_record(self, part: Any) -> bool:
        if not isinstance(part, dict):
            return not is_container(part)
        names = part.keys()
        return any(
            kind.__required_keys__ <= names <= kind.__annotations__.keys()
            for kind in self._typed_dicts
        )

    def warn_of_unmatched(self, data: Any) -> None:
        """Name the fields whose records were not found. `data` is the loaded value as JSON."""
        saved = _names_in(data) if self._unmatched else set()
        for container, names in self._unmatched:
            if lost := names - saved:
                self._on_loss(self._loaded_layout.path(container), _listed(lost))

    def of_root(self, value: Any) -> dict[Any, Any] | None:
        """Return the fields if they all belong to this loaded value itself, and none to a part."""
        root = self._loaded_layout.root
        if value is root and self._layout.root is root and len(self._loaded_contents) == 1:
            return self._contents.get(id(root))
        return None

    def add_to(self, value: Any, data: Any, only: Container[Field] | None = None) -> None:
        """Add all fields, or only some, to the JSON form of the value as it is now."""
        layout = Layout(value, data)
        self._follow(layout)
        for column in layout.columns:
            contents = map(self._contents.get, map(id, column.parts))
            kind = type(column.parts[0])
            for form, fields in zip(column.forms, contents, strict=True):
                if fields is None:
                    continue
                for name in fields:
                    if only is not None and (kind, name) not in only:
                        continue
                    if isinstance(form, dict):
                        form.setdefault(name, fields[name])
                    else:
                        form.append(fields[name])
        layout.release_document()

    def pass_to_copies(self, value: Any, bare: bytes) -> None:
        """Find the copies in an unchanged value. After an edit, they would be other records."""
        if not (self.of_root(value) or self._layout.is_current(value)):
            self.add_to(value, json_values.decode(bare), only=())

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that gives the fields back to the records that have them now."""
        layout, contents = self._layout, self._contents

        def restore() -> None:
            self._layout, self._contents = layout, contents

        return restore

    def _follow(self, layout: Layout) -> None:
        """Pass on or drop the fields of the records that have left the value."""
        present = set(layout.ids())
        contents = self._loaded_contents | self._contents
        if gone := contents.keys() - present:
            former = {*self._loaded_layout.ids(), *self._layout.ids()}
            heirs = _Heirs(self._layout, layout, former & present, self._is_record)
            for owner in filter(gone.__contains__, self._contents):
                record, _, _ = self._layout.places[owner]
                if (heir := heirs.find(record)) is not None:
                    contents[id(heir)] = contents[owner]
                else:
                    self._on_loss(self._layout.path(record), _listed(contents[owner]))
            for owner in gone:
                del contents[owner]
        self._layout, self._contents = layout, contents


class _Heirs:
    """Finds the part of a new layout that stands for a part of the former one."""

    def __init__(
        self, former: Layout, new: Layout, staying: set[int], is_record: Callable[[Any], bool]
    ) -> None:
        self._former: Final = former
        self._new: Final = new
        self._staying: Final = staying  # the `id`s of the new layout's parts that are not new
        self._is_record: Final = is_record
        self._replacements: Final[dict[int, dict[Any, Any]]] = {}  # by former parent and step

    def find(self, part: Any) -> Any:
        """Return None if the part has no heir."""
        if id(part) in self._staying:
            return part
        if part is self._former.root:  # the whole value is always its key's record
            return self._new.root if self._may_replace(part, self._new.root) else None
        _, parent, step = self._former.places[id(part)]
        if id(parent) not in self._replacements:
            self._replacements[id(parent)] = {}  # ends a cycle
            self._replacements[id(parent)] = self._replacements_in(parent)
        heir = self._replacements[id(parent)].get(step)
        if not self._may_replace(part, heir):
            return None
        if self._is_record(part) and content_of(part) != content_of(heir):
            return None
        return heir

    def _may_replace(self, part: Any, other: Any) -> bool:
        if id(other) in self._staying:
            return False
        if isinstance(part, SEQUENCES):
            return isinstance(other, SEQUENCES)
        if isinstance(part, Mapping):
            return isinstance(other, Mapping)
        return type(part) is type(other)

    def _replacements_in(self, parent: Any) -> dict[Any, Any]:
        """Return what has taken the place of each of the parent's former parts."""
        if (heir := self.find(parent)) is None:
            return {}
        if not isinstance(parent, SEQUENCES):
            return self._new.children.get(id(heir), {})
        # Only in a deep copy. Elsewhere a new item is another record, even if it equals an old one.
        if heir is parent:
            return {}
        originals = self._former.children[id(parent)]
        if not self._staying.isdisjoint(map(id, originals.values())):
            return {}
        items = self._new.children.get(id(heir), {})
        pairs = pair_with_originals(items, originals)
        return {original: items[index] for index, original in pairs.items()}


def has_more(row: Any, data: Any) -> bool:
    """Whether one JSON value has a name or an item that the other lacks."""
    if not isinstance(row, dict | list) or row == data:
        return False
    if type(row) is not type(data):
        return True
    if isinstance(row, list):
        return len(row) > len(data) or any(map(has_more, row, data))
    return any(name not in data or has_more(row[name], data[name]) for name in row)


def _names_in(data: Any) -> set[str]:
    if isinstance(data, dict):
        return set(data).union(*map(_names_in, data.values()))
    if isinstance(data, list):
        return set().union(*map(_names_in, data))
    return set()


def _listed(names: Iterable[Any]) -> str:
    return ", ".join(sorted(map(str, names)))
