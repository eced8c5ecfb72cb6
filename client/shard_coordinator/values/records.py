"""The writer of a dataclass, an attrs class, a `Struct` or a `TypedDict`."""

import sys
import typing
from collections.abc import Collection
from itertools import chain, repeat
from operator import attrgetter
from typing import Any, Final

from msgspec import UNSET

from shard_coordinator.codec.parts import FieldName, attributes_of
from shard_coordinator.codec.pydantic_dataclasses import is_pydantic_class
from shard_coordinator.values.descriptions import SEQUENCES
from shard_coordinator.values.marks import Code, Mark
from shard_coordinator.values.misfits import MisfitError
from shard_coordinator.values.subclasses import (
    describe_subclass,
    further_attributes,
    hook_of,
    lost_field,
)
from shard_coordinator.values.writers import AS_IT_IS, DICTS, Writer, forms_of


def class_of(info: Any) -> Any:
    """Return the class of a type of `msgspec.inspect`, without its arguments, or else None."""
    kind = getattr(info, "cls", None)
    return typing.get_origin(kind) or kind


def local_fields(kind: Any) -> frozenset[str]:
    """Return attrs' private fields that have a default and that `==` ignores, such as a lock."""
    return frozenset(
        field.name
        for field in getattr(kind, "__attrs_attrs__", ())
        if field.name.startswith("_")
        and not field.eq
        and field.default is not sys.modules["attr"].NOTHING
    )


def _checks_input(kind: type) -> bool:
    return hook_of(kind) is not None or is_pydantic_class(kind)


class RecordWriter(Writer):
    """Also takes a dict, a subclass or a copy of the class, unless a field would be lost."""

    def __init__(
        self, info: Any, fields: list[Writer], *, is_request: bool, is_key: bool = False
    ) -> None:
        """`fields` has a writer for each of the type's fields. An item of a set `is_key` too."""
        self._info: Final = info
        self._is_request: Final = is_request
        self._is_key: Final = is_key
        self._kind: Final = class_of(info)
        self._keys: Final = {field.name: field.encode_name for field in info.fields}
        self._writers: Final = fields
        self._local: Final = local_fields(self._kind)
        self._checked: Final = [
            (name, writer.plain_kinds, writer)
            for name, writer in zip(self._keys, fields, strict=True)
            if writer is not AS_IT_IS and name not in self._local
        ]
        self._tag: Final = getattr(info, "tag", None)
        self._is_array: Final = getattr(info, "array_like", False)
        # msgspec reads the private fields of an attrs class, but does not write them.
        is_attrs = hasattr(self._kind, "__attrs_attrs__")
        hides_fields = is_attrs and any(
            name.startswith("_") for name in self._keys.keys() - self._local
        )
        self._usual_kind: Final = None if hides_fields or is_key else self._kind
        if self._usual_kind is not None and not self._checked:
            self.plain_kinds = frozenset({self._kind})

    def form(self, value: Any) -> Any:
        """See `Writer`."""
        if type(value) is not self._usual_kind:
            return self._unusual_form(value)
        for name, plain_kinds, _ in self._checked:
            if type(getattr(value, name, None)) not in plain_kinds:
                changes = self._changes(value)
                return self._as_data(value, changes) if changes else value
        return value

    def are_plain(self, values: Collection[Any]) -> bool:
        """See `Writer`."""
        if not {self._usual_kind}.issuperset(map(type, values)):
            return False
        try:
            return all(
                writer.are_plain(list(map(attrgetter(name), values)))
                for name, _, writer in self._checked
            )
        except AttributeError:  # a field with `init=False` may be missing
            return False

    def _changes(self, value: Any, *, is_dict: bool = False) -> dict[str, Any]:
        """Return the fields that have another form."""
        changes = {}
        for name, plain_kinds, writer in self._checked:
            part = value.get(self._keys[name], UNSET) if is_dict else getattr(value, name, UNSET)
            if type(part) in plain_kinds or part is UNSET:
                continue
            try:
                if (form := writer.form(part)) is not part:
                    changes[name] = form
            except MisfitError as misfit:
                raise misfit.within(name if is_dict else FieldName(name)) from None
        return changes

    def _as_data(self, value: Any, changes: dict[str, Any]) -> Any:
        """Return the declared fields, as msgspec would write them."""
        parts = {name: getattr(value, name, UNSET) for name in self._keys} | changes
        for name in self._local:
            del parts[name]
        if self._is_array:
            return [*parts.values()] if self._tag is None else [self._tag, *parts.values()]
        if getattr(getattr(self._kind, "__struct_config__", None), "omit_defaults", False):
            for field in self._info.fields:
                if _is_default(field, parts[field.name]):
                    del parts[field.name]
        data = {} if self._tag is None else {self._info.tag_field: self._tag}
        return data | {self._keys[name]: one for name, one in parts.items() if one is not UNSET}

    def _unusual_form(self, value: Any) -> Any:
        kind = type(value)
        if isinstance(value, DICTS):
            form = self._dict_form(value)
        elif (names := attributes_of(value.__class__)) is None:
            if not (self._is_array and isinstance(value, SEQUENCES)):
                return value  # for the reader to refuse
            writers = chain([AS_IT_IS] * (self._tag is not None), self._writers, repeat(AS_IT_IS))
            form = forms_of(writers, value, range(len(value)))
        elif self._kind in kind.__mro__:
            return self._own_form(value, names)
        else:
            form = self._foreign_form(value, names)
        is_input = _checks_input(self._kind) and not _checks_input(kind)
        return Mark(Code.INPUT, form) if is_input else form

    def _own_form(self, value: Any, names: Collection[str]) -> Any:
        """A response arrives as the declared class, so that it shows no further field."""
        kind = type(value)
        if kind is self._kind or not self._is_request:
            return self._as_data(value, self._changes(value))
        self._require_known(value, names, self._keys)
        further = further_attributes(value)
        if further and hook_of(kind) is None:  # or else the reader may compute them
            raise lost_field(value, further[0], self._kind)
        form = self._as_data(value, self._changes(value))
        subclass = describe_subclass(kind, self._kind)._replace(has_attributes=bool(further))
        if not self._is_key:
            return Mark(Code.SUBCLASS, form, subclass)
        if not subclass.may_arrive_as_base:
            raise MisfitError(
                value, f"would arrive as a {self._kind.__name__} in a set or as a key"
            )
        return form

    def _foreign_form(self, value: Any, names: Collection[str]) -> Any:
        if hasattr(type(value), "model_fields"):  # Pydantic
            names = [*type(value).model_fields, *(value.model_extra or ())]
        self._require_known(value, names, self._keys)
        if type(value).__name__ != self._kind.__name__:  # a copy may be of an earlier version
            for name in self._keys:
                if name not in names:
                    raise MisfitError(value, f"lacks the field {name!r} of {self._kind.__name__}")
        return self._as_data(value, self._changes(value))

    def _dict_form(self, value: dict[Any, Any]) -> Any:
        known = {*self._keys.values(), *([] if self._tag is None else [self._info.tag_field])}
        if not known.issuperset(value):
            # A dict does not show its `TypedDict`, so this is how a subclass of one looks.
            is_subclass = issubclass(self._kind, dict) and not known.isdisjoint(value)
            if self._is_request or not is_subclass:
                self._require_known(value, value, known)
            value = {key: part for key, part in value.items() if key in known}
        changes = self._changes(value, is_dict=True)
        return (
            value | {self._keys[name]: new for name, new in changes.items()} if changes else value
        )

    def _require_known(self, value: Any, names: Collection[Any], known: Collection[Any]) -> None:
        for name in names:
            if name not in known:
                raise lost_field(value, name, self._kind)


def _is_default(field: Any, part: object) -> bool:
    """Apply the rule of msgspec's `omit_defaults`."""
    is_empty = type(part) in (list, set, dict) and type(part) is field.default_factory and not part
    return is_empty or part is field.default
