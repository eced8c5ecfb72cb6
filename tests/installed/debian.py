"""Builds and boots a minimal Debian in a directory, to test the deployment guide.

Needs root, debootstrap, systemd-nspawn, buildah (`apt install debootstrap systemd-container
buildah`) and a Debian mirror. Without root or a tool, the tests are skipped with the reason.
"""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs" / "deployment.md").read_text()
SUITE = "bookworm"
PACKAGES = "systemd,systemd-sysv,dbus,python3,python3-venv,ca-certificates,curl"
TOOLS = ("debootstrap", "systemd-nspawn", "buildah", "git")
# Allows for slow mirrors and package indexes.
INSTALL_WITHIN_S = 600.0
BOOT_WITHIN_S = 60.0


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


def build_debian(folder: Path) -> Path:
    """Build a fresh system with a clone of this repository in /src."""
    system = folder / "debian"
    run("debootstrap", "--variant=minbase", f"--include={PACKAGES}", SUITE, system)
    # Debian's installer writes this file, but debootstrap does not.
    (system / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
    local_cas = Path("/usr/local/share/ca-certificates")  # the mirror may use a locally trusted CA
    shutil.copytree(local_cas, system / local_cas.relative_to("/"), dirs_exist_ok=True)
    run("chroot", system, "update-ca-certificates")
    run("git", "clone", "--quiet", ROOT, system / "src")
    return system


def guide_commands(heading: str) -> str:
    """The first block of commands under a heading of the guide."""
    _, separator, section = GUIDE.partition(f"\n## {heading}\n")
    assert separator, heading
    block = re.search(r"```bash\n(.*?)```", section, re.DOTALL)
    assert block is not None, heading
    return block[1]


def wait_for(condition: Callable[[], bool], within_s: float = BOOT_WITHIN_S) -> None:
    ends_at = time.monotonic() + within_s
    while not condition():
        if time.monotonic() >= ends_at:
            raise TimeoutError(f"not within {within_s:g} s")
        time.sleep(0.2)


class BootedDebian:
    """Runs commands in a booted Debian container."""

    def __init__(self, systemd_pid: int) -> None:
        self._systemd_pid = systemd_pid

    def execute(self, script: str, within_s: float = BOOT_WITHIN_S) -> str:
        return run(*self._nsenter_prefix(), "bash", "-ec", script, within_s=within_s).strip()

    def exit_status(self, script: str) -> int:
        """The exit status of a command that may fail."""
        return subprocess.run(
            [*self._nsenter_prefix(), "bash", "-c", script],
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

    def _nsenter_prefix(self) -> list[str]:
        """Return the prefix that runs a command in the container's namespaces and root folder."""
        namespaces = ["--mount", "--net", "--pid", "--uts", "--ipc"]
        return ["nsenter", f"--target={self._systemd_pid}", *namespaces, "--root"]


@contextmanager
def booted(system: Path) -> Iterator[BootedDebian]:
    """Boot the system in a container with a private network."""
    # `--register=no` and `--keep-unit` let this work on a host that does not run systemd itself.
    # SIGRTMIN+3 asks the container's systemd for an orderly shutdown.
    container = subprocess.Popen(
        [shutil.which("systemd-nspawn") or "", "--quiet", f"--directory={system}",
         "--private-network", "--register=no", "--keep-unit", "--kill-signal=SIGRTMIN+3", "--boot"],
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        machine = BootedDebian(_wait_for_systemd_pid(container.pid))
        up = "systemctl is-system-running | grep --extended-regexp 'running|degraded'"
        wait_for(lambda: machine.exit_status(up) == 0)
        yield machine
    finally:
        container.terminate()
        try:
            container.wait(30.0)
        except subprocess.TimeoutExpired:
            container.kill()
            container.wait()


def _wait_for_systemd_pid(container: int) -> int:
    """Wait for the container's systemd to start, and return its process ID."""

    def systemd_pids() -> list[int]:
        children = Path(f"/proc/{container}/task/{container}/children").read_text().split()
        return [int(child) for child in children if _process_name(child) == "systemd"]

    wait_for(lambda: bool(systemd_pids()))
    return systemd_pids()[0]


def _process_name(pid: str) -> str:
    return Path(f"/proc/{pid}/comm").read_text().strip()


needs_root_and_tools = pytest.mark.skipif(
    bool(missing_prerequisites()), reason=missing_prerequisites()
)
# The limit leaves out the fixtures, in which each installation step has its own.
time_limit = pytest.mark.timeout(INSTALL_WITHIN_S, func_only=True)
