"""Finds the folders of this process's cgroups, which hold the limits of its container or unit."""

import contextlib
from pathlib import Path
from typing import NamedTuple


class Cgroup(NamedTuple):
    """The folder of one cgroup. It may not exist, or lack the files of a controller."""

    folder: Path
    is_v2: bool


def own_cgroups(controller: str, root: Path) -> list[Cgroup]:
    """Return the process's cgroups for this controller, each followed by its parents."""
    groups = []
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            is_v2 = not controllers
            if is_v2 or controller in controllers.split(","):
                mount = root / "sys/fs/cgroup" / ("" if is_v2 else controller)
                # A container may see the host's path, while its own group is mounted at the top.
                own = Path(path.lstrip("/"))
                groups += [Cgroup(mount / one, is_v2) for one in (own, *own.parents)]
    return groups
