"""Limits the CPU of workers as a container runtime does. Needs root, and version 1 of cgroups."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

CPU_CGROUPS: Final = Path("/sys/fs/cgroup/cpu")


@contextlib.contextmanager
def cpu_cgroup(pid: int, cores: float) -> Iterator[Path]:
    """Move a process into a new group below its own. It must have ended when the context exits."""
    entries = (line.split(":") for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    own = next(path for _, controllers, path in entries if "cpu" in controllers.split(","))
    group = Path(tempfile.mkdtemp(prefix="bench-", dir=CPU_CGROUPS / own.lstrip("/")))
    try:
        set_quota(group, cores)
        (group / "cgroup.procs").write_text(str(pid))
        yield group
    finally:
        group.rmdir()


def set_quota(group: Path, cores: float) -> None:
    period_us = int((group / "cpu.cfs_period_us").read_text())
    (group / "cpu.cfs_quota_us").write_text(str(round(cores * period_us)))
