"""Reads the CPU limit of this process's container or systemd unit."""

import math
from pathlib import Path

from shard_coordinator._support.cgroups import Cgroup, own_cgroups


def cpu_limit(root: Path = Path("/")) -> float:
    """Return the lowest quota of the process's cgroup and its parents, in cores, or infinity."""
    return min(map(_quota, own_cgroups("cpu", root)), default=math.inf)


def _quota(group: Cgroup) -> float:
    files = ["cpu.max"] if group.is_v2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    try:
        text = " ".join((group.folder / name).read_text() for name in files)
        quota_us, period_us = map(int, text.split())
    except OSError, ValueError:  # without a limit, the quota is "max" in v2, and -1 in v1
        return math.inf
    return quota_us / period_us if quota_us > 0 and period_us > 0 else math.inf
