"""Reads the memory limit of this process's container or systemd unit, and its use.

The kernel fills a cgroup with cached files, and drops them before it kills a process. They are
therefore left out. Shared memory and the files of a tmpfs count, because it cannot drop those.
"""

from pathlib import Path
from typing import Final, NamedTuple

from shard_coordinator._support.cgroups import Cgroup, own_cgroups

_NO_LIMIT: Final = 2**60  # cgroup v1 reports a number near 2**63
_V2_CACHES: Final = ("active_file", "inactive_file", "slab_reclaimable")
# The usage of v1 includes the kernel's caches of folders, and no line says how large those are.
_V1_USED: Final = ("total_active_anon", "total_inactive_anon", "total_unevictable")


class MemoryUse(NamedTuple):
    """In bytes. `used` covers all processes of the group."""

    used: int
    limit: int


def find_memory_group(root: Path = Path("/")) -> Cgroup | None:
    """Return the process's cgroup or that parent which has the lowest limit, if any has one.

    Of equal limits, a parent's is reached first, because its other children use it too.
    """
    groups = reversed(own_cgroups("memory", root))
    limits = {group: use.limit for group in groups if (use := read_memory(group))}
    return min(limits, key=limits.__getitem__, default=None)


def read_memory(group: Cgroup) -> MemoryUse | None:
    """Return None if the group has no limit, or cannot be read."""
    try:
        used, limit = _read_v2(group.folder) if group.is_v2 else _read_v1(group.folder)
    except (OSError, ValueError, KeyError):
        return None
    # The counters are neither exact nor read at the same moment.
    return MemoryUse(min(max(0, used), limit), limit) if 0 < limit < _NO_LIMIT else None


def _read_v2(folder: Path) -> MemoryUse:
    limit = int((folder / "memory.max").read_text())  # "max" without a limit
    used, stat = int((folder / "memory.current").read_text()), _read_stat(folder)
    return MemoryUse(used - sum(stat.get(name, 0) for name in _V2_CACHES), limit)


def _read_v1(folder: Path) -> MemoryUse:
    stat = _read_stat(folder)
    # Unlike `memory.limit_in_bytes`, this includes the parents that a container cannot see.
    return MemoryUse(sum(stat[name] for name in _V1_USED), stat["hierarchical_memory_limit"])


def _read_stat(folder: Path) -> dict[str, int]:
    lines = (folder / "memory.stat").read_text().splitlines()
    return {name: int(value) for name, value in map(str.split, lines)}
