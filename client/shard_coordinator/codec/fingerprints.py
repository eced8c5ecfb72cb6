"""Compares two values exactly.

`==` is not exact enough to decide that a change needs no write. It takes 1 for True, ignores the
order of a dict, and may compare only an ID.
"""

import hashlib
import io
import pickle
import threading
import types
from typing import Any, Final

_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))


class _Pickler(pickle.Pickler):
    """Also accepts locks, lambdas and local classes, because nothing loads its output."""

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, _LOCKS):
            return str, ()
        if isinstance(obj, type | types.FunctionType) and obj is not str:
            return str, (f"{obj.__module__}.{obj.__qualname__}",)
        return NotImplemented


def fingerprint(value: Any) -> bytes | None:
    """Return bytes that differ for different values, or None if `pickle` cannot read the value."""
    file = io.BytesIO()
    try:
        _Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:  # noqa: BLE001 - the value's own `__reduce__`
        return None
    return hashlib.sha256(file.getbuffer()).digest()
