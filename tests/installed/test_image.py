"""Builds the container image as docs/deployment.md says, and runs a node in it.

A local Debian with Python (the `debian` fixture) replaces the python:slim base, so no container
registry is needed.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.installed.debian import (
    ROOT,
    guide_commands,
    needs_root_and_tools,
    run,
    time_limit,
    wait_for,
)
from tests.ports import free_ports

pytestmark = [pytest.mark.slow, time_limit, needs_root_and_tools]

BASE_IMAGE = "docker.io/library/python:3.13-slim"
SETTINGS = "/etc/shard-coordinator/node.toml"
UNPRIVILEGED_UID = 10001


class Buildah:
    """Runs buildah with private storage and chroot isolation. Needs no daemon."""

    def __init__(self, folder: Path) -> None:
        self._store = ["--storage-driver=vfs", f"--root={folder}/images", f"--runroot={folder}/run"]

    def execute(self, command: str, *arguments: str | Path) -> str:
        return run(*self.command(command), *arguments, cwd=ROOT).strip()

    def command(self, command: str) -> list[str]:
        isolation = ["--isolation=chroot"] if command in {"run", "build"} else []
        return ["buildah", *self._store, command, *isolation]


@pytest.fixture(scope="module")
def buildah(debian: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Buildah]:
    """An image store in which the local Debian has the name of the base image."""
    folder = tmp_path_factory.mktemp("image")
    # The real base image has its Python at this path.
    (debian / "usr/local/bin/python").symlink_to("/usr/bin/python3")
    buildah = Buildah(folder)
    # Copy the Debian folder into an empty container, and save that as an image.
    base = buildah.execute("from", "scratch")
    buildah.execute("add", "--quiet", base, debian, "/")
    # Let pip trust the system's certificate authorities.
    buildah.execute("config", "--env=PIP_CERT=/etc/ssl/certs/ca-certificates.crt", base)
    buildah.execute("commit", "--quiet", "--rm", base, BASE_IMAGE)
    yield buildah
    buildah.execute("rm", "--all")


@pytest.fixture(scope="module")
def image(buildah: Buildah) -> str:
    """Run the guide's `podman build` with buildah, which takes the same arguments."""
    program, command, *arguments = guide_commands("In a container").splitlines()[0].split()
    assert (program, command) == ("podman", "build")
    buildah.execute("build", "--pull=never", *arguments)
    tag = arguments[arguments.index("-t") + 1]
    return f"localhost/{tag}"


@pytest.fixture
def command_and_port(
    buildah: Buildah, image: str, tmp_path_factory: pytest.TempPathFactory
) -> tuple[list[str], int]:
    """Return the command that runs the server in a container, and its API port."""
    api, raft = free_ports(2)
    settings = tmp_path_factory.mktemp("settings") / "node.toml"
    text = (ROOT / "configs" / "single-node.toml").read_text()
    settings.write_text(text.replace("7070", str(api)).replace("7071", str(raft)))
    settings.parent.chmod(0o755)
    settings.chmod(0o644)
    container = buildah.execute("from", "--pull=never", image)
    volume = f"--volume={settings}:{SETTINGS}:ro"
    return [*buildah.command("run"), volume, container, "--", "shard-coordinator"], api


def find_node_pid(parent: int) -> int | None:
    """Return the PID of the Python process that is the closest descendant of `parent`."""
    command = ["pgrep", "--list-full", f"--parent={parent}"]
    children = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    for line in children.splitlines():
        pid, program, *_ = line.split()
        node_pid = int(pid) if "bin/python" in program else find_node_pid(int(pid))
        if node_pid:
            return node_pid
    return None


def test_node_runs_in_the_image_as_an_unprivileged_user(
    command_and_port: tuple[list[str], int], tmp_path: Path
) -> None:
    program, api = command_and_port
    ping = [*program, "--config", SETTINGS, "--ping"]
    # `--ping`, the health check, fails until the node runs.
    assert subprocess.run(ping, capture_output=True, check=False).returncode != 0
    log = tmp_path / "log"
    with log.open("wb") as stderr:
        serving = subprocess.Popen([*program, "--config", SETTINGS], stderr=stderr)
    try:
        ready = ["curl", "--silent", "--fail", f"http://127.0.0.1:{api}/readyz"]
        wait_for(lambda: subprocess.run(ready, capture_output=True, check=False).returncode == 0)
        run(*ping)
        assert (
            int(run("ps", "-o", "uid=", "-p", str(find_node_pid(serving.pid)))) == UNPRIVILEGED_UID
        )
    finally:
        # Signal only the node. Signalling buildah's wrapper would kill it without a clean stop.
        pid = find_node_pid(serving.pid)
        if pid:
            os.kill(pid, signal.SIGTERM)
        else:
            serving.terminate()
        assert serving.wait(30.0) == 0
    assert "node_stopped" in log.read_text()


def test_image_defines_a_health_check(buildah: Buildah, image: str) -> None:
    output = buildah.execute("inspect", image)
    assert "--ping" in output.partition('"Healthcheck"')[2]
