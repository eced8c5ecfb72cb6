"""Reads the CPU limit of this process's container or systemd unit."""

import contextlib
import math
from pathlib import Path


def cpu_limit(root: Path = Path("/")) -> float:
    """Return the lowest quota of the process's cgroup and its parents, in cores, or infinity."""
    limit = math.inf
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:  # cgroup v2
                mount, files = root / "sys/fs/cgroup", ["cpu.max"]
            elif "cpu" in controllers.split(","):
                mount, files = root / "sys/fs/cgroup/cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
            else:
                continue
            # A container may see the host's path, while its own group is mounted at the top.
            group = Path(path.lstrip("/"))
            limit = min(limit, *(_quota(mount / one, files) for one in (group, *group.parents)))
    return limit


def _quota(group: Path, files: list[str]) -> float:
    try:
        text = " ".join((group / name).read_text() for name in files)
        quota_us, period_us = map(int, text.split())
    except (OSError, ValueError):  # without a limit, the quota is "max" in v2, and -1 in v1
        return math.inf
    return quota_us / period_us if quota_us > 0 and period_us > 0 else math.inf
