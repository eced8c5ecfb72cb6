"""Converts plain data to a declared type."""

from typing import Any, Final

import msgspec

from shard_coordinator.values.models import validate

_BINARY: Final = (bytes, bytearray, memoryview)  # or else msgspec would take a text for Base64


def convert_custom(kind: Any, form: Any) -> Any:
    """Convert to `object`, or to a class of Pydantic for which the sender's type has another."""
    return form if isinstance(form, kind) else validate(kind, form)


def convert(form: Any, kind: Any) -> Any:
    """Convert a form without marks."""
    return msgspec.convert(form, kind, builtin_types=_BINARY, dec_hook=convert_custom)
