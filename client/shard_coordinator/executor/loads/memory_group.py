"""Reads the memory limit of this process's container or systemd unit, and its use.

The kernel fills a cgroup with cached files, and drops them before it kills a process. They are
therefore left out. Shared memory and the files of a tmpfs count, because it cannot drop those.

Only the hard limit is read. `memory.high`, swap and the machine's own memory are ignored.
"""

from pathlib import Path
from typing import Final, NamedTuple

from shard_coordinator._support.cgroups import Cgroup, own_cgroups

_NO_LIMIT: Final = 2**60  # cgroup v1 reports a number near 2**63
_V2_CACHES: Final = ("active_file", "inactive_file", "slab_reclaimable")
# The usage of v1 includes the kernel's caches of folders, and no line says how large those are.
_V1_USED: Final = ("total_active_anon", "total_inactive_anon", "total_unevictable")


class MemoryUse(NamedTuple):
    """In bytes. `used` covers all processes of the cgroup that has this limit."""

    used: int
    limit: int
    of_neighbours: int = 0  # the part of `used` that is outside the process's own container


class MemoryGroup(NamedTuple):
    """The cgroups whose limits the process can reach."""

    own: Cgroup  # its container or unit, which has the lowest limit
    parents: list[Cgroup]  # their limits are higher, but neighbours may fill them


def find_memory_group(root: Path = Path("/")) -> MemoryGroup | None:
    """Return None unless the process's cgroup or one of its parents has a limit.

    Of equal limits, a parent's is reached first, because its other children use it too.
    """
    groups = reversed(own_cgroups("memory", root))
    limits = {group: use.limit for group in groups if (use := _read_level(group))}
    if not limits:
        return None
    own = min(limits, key=limits.__getitem__)
    return MemoryGroup(own, [group for group in limits if group.folder in own.folder.parents])


def read_memory(group: MemoryGroup) -> MemoryUse | None:
    """Return the use of the level that has the least room now, or None if the limit is gone."""
    if (own := _read_level(group.own)) is None:
        return None
    levels = [own, *filter(None, map(_read_level, group.parents))]
    fullest = min(levels, key=lambda use: use.limit - use.used)
    return fullest._replace(of_neighbours=max(0, fullest.used - own.used))


def _read_level(group: Cgroup) -> MemoryUse | None:
    """Return None if the cgroup has no limit, or cannot be read."""
    try:
        used, limit, _ = _read_v2(group.folder) if group.is_v2 else _read_v1(group.folder)
    except OSError, ValueError, KeyError:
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
