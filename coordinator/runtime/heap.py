"""Returns freed memory to the operating system."""

import ctypes
import sys
from typing import Final

_malloc_trim: Final = (
    getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
)


def trim_heap() -> None:
    """Release the free pages inside glibc's heap. With another C library, do nothing.

    By itself glibc shrinks only the end of its heap, so compacted log entries, resized tables and
    old snapshots would stay resident.
    """
    if _malloc_trim is not None:
        _malloc_trim(ctypes.c_size_t(0))
