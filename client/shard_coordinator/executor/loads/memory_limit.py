"""Reads the `memory_limit` option, and measures this process's memory.

The option is a number of bytes, or a text. `Ki`, `Mi`, `Gi` and `Ti` are powers of 1,024, and `k`,
`M`, `G` and `T` of 1,000. None, an empty text and `max` mean no limit, so that a program can pass
an environment variable.

Mapped files do not count, except under gVisor. With gunicorn's `--preload`, each worker counts all
of the preloaded memory, so its limit must include that.
"""

import math
import mmap
import re
from pathlib import Path
from typing import Final

from shard_coordinator.ownership.shard import MEMORY_MAX

USABLE_RATIO: Final = 0.85  # of the limit; the rest is for requests, and for shards above the mean

_LIMIT_MIN: Final = 16 << 20  # no Python process is smaller, so the number has another unit
_SIZE: Final = re.compile(r"([0-9]*\.?[0-9]+(?:e\+?[0-9]{1,2})?)\s*(?:([kmgt])(i)?)?b?")
_NO_LIMIT: Final = {"", "max", "infinity", "inf"}  # of an empty variable, a cgroup and systemd
_STATM: Final = Path("/proc/self/statm")


def parse_memory_limit(limit: object, max_memory: int | None = None) -> int | None:
    """Return the limit in bytes, or None if there is none. Raises ValueError."""
    text = str(limit).strip().strip("\"'").lower()
    if limit is None or text in _NO_LIMIT:
        return None
    size = 0.0
    if isinstance(limit, str | int | float) and (match := _SIZE.fullmatch(text)):
        number, prefix, is_binary = match.groups()
        power = " kmgt".index(prefix or " ")
        size = float(number) * (1024 if is_binary else 1000) ** power
    if size < _LIMIT_MIN:
        raise ValueError(
            "memory_limit must be a number of bytes or a text such as '512Mi' or '2G', and at"
            f" least 16Mi, got {limit!r}"
        )
    if max_memory is not None:
        raise ValueError(
            "pass either `memory_limit` or `max_memory`, not both: with `memory_limit`, the kit"
            " sets the ceiling and the shards' sizes, in bytes"
        )
    return math.floor(min(size, MEMORY_MAX))


def process_bytes() -> int | None:
    """Return the resident memory without mapped files and shared memory. Needs Linux."""
    try:
        _, resident, files, *_ = _STATM.read_bytes().split()
    except OSError:  # also while the process has too many open files
        return None
    return (int(resident) - int(files)) * mmap.PAGESIZE


def ceiling_for(limit: int, base: int) -> int:
    """Return the memory for the shards of a process that needs `base` without any."""
    ceiling = math.floor(USABLE_RATIO * limit) - base
    if ceiling < 1:
        raise ValueError(
            f"memory_limit is {limit >> 20}Mi, which leaves no room for shards: the process uses"
            f" {base >> 20}Mi without any, and {1 - USABLE_RATIO:.0%} are kept free. Raise"
            " the limit, or remove it. With gunicorn's --preload, each worker counts all of the"
            " preloaded memory: give each that amount, plus its part of the rest of the"
            " container's limit"
        )
    return ceiling
