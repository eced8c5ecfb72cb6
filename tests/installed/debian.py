"""Builds a minimal Debian in a directory, and boots it as a container.

The container has its own mounts and cgroups, and a network with no link to the host. The engines,
nodes and workers all run inside it. Needs root, `apt install debootstrap systemd-container`, Linux
5.14 with cgroup v2, and for the build micromamba, a Debian mirror and a package index.
"""

import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TOOLS = ("debootstrap", "systemd-nspawn", "git", "micromamba")
# Allows for slow mirrors and package indexes.
INSTALL_WITHIN_S = 1200.0
BOOT_WITHIN_S = 120.0
LIFETIME_S = 3600
"""The container ends after this time, even if the tests were killed."""
# The two mounts, `--register=no` and `--keep-unit` let this work on a host without systemd.
# The engines need the further system calls.
_BOOT = """
mount -t tmpfs tmpfs /run
mount -t cgroup2 none /sys/fs/cgroup
exec systemd-nspawn --quiet --boot --directory="$1" --private-network --register=no --keep-unit \\
    --link-journal=no --resolv-conf=off --console=passive --system-call-filter='@keyring bpf'
"""


def missing_prerequisites() -> str:
    """Describe the missing prerequisites, or return "" if there are none."""
    if os.geteuid() != 0:
        return "only root can enter another system"
    return ", ".join(f"{tool} is not installed" for tool in TOOLS if shutil.which(tool) is None)


def run(*command: str | Path, within_s: float = INSTALL_WITHIN_S, **options: object) -> str:
    """Run a command and return its stdout. On a nonzero status, fail with its output."""
    result = subprocess.run(
        [str(part) for part in command],
        capture_output=True, text=True, check=False, timeout=within_s, **options,  # type: ignore[call-overload]
    )  # fmt: skip
    assert result.returncode == 0, f"{command}: {result.stdout[-2000:]}{result.stderr[-2000:]}"
    return str(result.stdout)


def build_debian(system: Path) -> None:
    """Build the system. Its folder exists only once it is complete."""
    unfinished = Path(tempfile.mkdtemp(dir=system.parent))
    unfinished.chmod(0o755)
    script = Path(__file__).with_name("build-debian.sh")
    run("unshare", "--mount", "bash", script, unfinished, cwd=ROOT)
    unfinished.rename(system)


def copy_checkout(target: Path) -> None:
    """Copy the repository's files, with their uncommitted changes."""
    listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT)
    for name in listed.split("\0"):
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)


def wait_for(condition: Callable[[], bool], within_s: float = BOOT_WITHIN_S) -> None:
    ends_at = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= ends_at:
            raise TimeoutError(f"not within {within_s:g} s")
        time.sleep(0.5)


class BootedDebian:
    """Runs commands in a booted Debian container."""

    def __init__(self, systemd_pid: int) -> None:
        self._systemd_pid = systemd_pid

    def execute(self, script: str, within_s: float = INSTALL_WITHIN_S) -> str:
        """Run a script in the checkout, and return its output."""
        return run(*self._shell(), input=f"{{\n{script}\n}} </dev/null", within_s=within_s).strip()

    def exit_status(self, script: str) -> int:
        """The exit status of a command that may fail."""
        return subprocess.run(
            self._shell(), input=script.encode(),
            capture_output=True, check=False, timeout=BOOT_WITHIN_S,
        ).returncode  # fmt: skip

    def unit_property(self, name: str) -> str:
        """Return a property of the node's systemd unit, such as `ActiveState`."""
        return self.execute(f"systemctl show --property={name} --value shard-coordinator")

    def wait_for_unit_property(
        self, name: str, value: str, within_s: float = BOOT_WITHIN_S
    ) -> None:
        """Wait until a property of the systemd unit has this value."""
        wait_for(lambda: self.unit_property(name) == value, within_s)

    def _shell(self) -> list[str]:
        """Return a shell that the container's systemd starts, so that it is in its cgroups."""
        return [
            "nsenter", "--all", f"--target={self._systemd_pid}", "/usr/bin/env", "-i",
            "systemd-run", "--quiet", "--pipe", "--collect", "--property=KillMode=process",
            "--setenv=HOME=/root", "--working-directory=/src", "bash", "-e",
        ]  # fmt: skip


@contextmanager
def booted(system: Path) -> Iterator[BootedDebian]:
    """Boot the system. No process, mount or cgroup of it is left afterwards."""
    (system / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    with _new_cgroup() as cgroup:
        container = subprocess.Popen(
            ["/bin/sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"', cgroup,
             "timeout", "--signal=KILL", str(LIFETIME_S),
             "unshare", "--mount", "--cgroup", "--pid", "--kill-child", "--mount-proc",
             "sh", "-ec", _BOOT, "sh", system],
            stdin=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            wait_for(lambda: container.poll() is not None or bool(_systemd_pid(cgroup)))
            assert container.returncode is None, "the container did not start; see stderr"
            pid = _systemd_pid(cgroup)
            assert not Path(f"/proc/{pid}/ns/net").samefile("/proc/self/ns/net")
            machine = BootedDebian(pid)
            up = "systemctl is-system-running | grep --extended-regexp 'running|degraded'"
            wait_for(lambda: machine.exit_status(up) == 0)
            yield machine
        finally:
            (cgroup / "cgroup.kill").write_text("1")
            container.wait()


@contextmanager
def _new_cgroup() -> Iterator[Path]:
    """Yield an empty cgroup below that of this process."""
    mount = run("findmnt", "--types=cgroup2", "--noheadings", "--first-only", "--output=TARGET")
    own = re.findall(r"(?m)^0::/(.*)", Path("/proc/self/cgroup").read_text())[0]
    cgroup = Path(mount.strip(), own, f"shard-coordinator-tests-{os.getpid()}")
    cgroup.mkdir()
    try:
        yield cgroup
    finally:
        wait_for(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
        for folder, _, _ in os.walk(cgroup, topdown=False):
            Path(folder).rmdir()


def _systemd_pid(cgroup: Path) -> int:
    """Return the ID that the container's process 1 has here, or 0 until it runs."""
    with suppress(FileNotFoundError, ProcessLookupError):
        for pid in (cgroup / "payload/init.scope/cgroup.procs").read_text().split():
            if re.search(r"(?m)^NSpid:.*\s1$", Path(f"/proc/{pid}/status").read_text()):
                return int(pid)
    return 0


needs_root_and_tools = pytest.mark.skipif(
    bool(missing_prerequisites()), reason=missing_prerequisites()
)
# The limit leaves out the fixtures, in which each installation step has its own.
time_limit = pytest.mark.timeout(INSTALL_WITHIN_S, func_only=True)
