"""Builds the container image as docs/deployment.md says, and runs a node in it.

A local Debian with Python (the `debian` fixture) replaces the python:slim base, so no container
registry is needed. `steps(heading)` returns the guide's commands, and the `needed` mark skips the
tests without root or the tools.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.installed.debian import INSTALL_WITHIN_S, ROOT, needed, run, steps, wait_for
from tests.rig.processes import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.timeout(INSTALL_WITHIN_S), needed]

BASE = "docker.io/library/python:3.13-slim"
SETTINGS = "/etc/shard-coordinator/node.toml"
UNPRIVILEGED_UID = 10001


class Images:
    """Runs buildah with private storage and chroot isolation. Needs no daemon."""

    def __init__(self, folder: Path) -> None:
        self._store = ["--storage-driver=vfs", f"--root={folder}/images", f"--runroot={folder}/run"]

    def execute(self, command: str, *arguments: str | Path) -> str:
        return run(*self.command(command), *arguments, cwd=ROOT).strip()

    def command(self, command: str) -> list[str]:
        isolation = ["--isolation=chroot"] if command in {"run", "build"} else []
        return ["buildah", *self._store, command, *isolation]


@pytest.fixture(scope="module")
def images(debian: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Images]:
    """An image store in which the local Debian has the name of the base image."""
    folder = tmp_path_factory.mktemp("image")
    (debian / "usr/local/bin/python").symlink_to("/usr/bin/python3")
    images = Images(folder)
    base = images.execute("from", "scratch")
    images.execute("add", "--quiet", base, debian, "/")
    images.execute("config", "--env=PIP_CERT=/etc/ssl/certs/ca-certificates.crt", base)
    images.execute("commit", "--quiet", "--rm", base, BASE)
    yield images
    images.execute("rm", "--all")


@pytest.fixture(scope="module")
def node(images: Images, tmp_path_factory: pytest.TempPathFactory) -> tuple[list[str], int]:
    """Return the command that runs the server in a container, and its API port."""
    # Run the guide's `podman build` with buildah, which takes the same arguments.
    build = steps("In a container").splitlines()[0].split()
    assert build[:2] == ["podman", "build"]
    images.execute("build", "--pull=never", *build[2:])
    image = build[build.index("-t") + 1]
    api, raft = free_ports(2)
    settings = tmp_path_factory.mktemp("settings") / "node.toml"
    text = (ROOT / "configs" / "single-node.toml").read_text()
    settings.write_text(text.replace("7070", str(api)).replace("7071", str(raft)))
    settings.parent.chmod(0o755)
    settings.chmod(0o644)
    container = images.execute("from", "--pull=never", f"localhost/{image}")
    volume = f"--volume={settings}:{SETTINGS}:ro"
    return [*images.command("run"), volume, container, "--", "shard-coordinator"], api


def find_node(parent: int) -> int | None:
    """Return the PID of the Python process that is the closest descendant of `parent`."""
    command = ["pgrep", "--list-full", f"--parent={parent}"]
    children = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    for line in children.splitlines():
        pid, program, *_ = line.split()
        if node_pid := int(pid) if "bin/python" in program else find_node(int(pid)):
            return node_pid
    return None


def test_node_runs_in_the_image_as_an_unprivileged_user(
    node: tuple[list[str], int], tmp_path: Path
) -> None:
    program, api = node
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
        assert int(run("ps", "-o", "uid=", "-p", str(find_node(serving.pid)))) == UNPRIVILEGED_UID
    finally:
        # Signal only the node. Signalling buildah's wrapper would kill it without a clean stop.
        if pid := find_node(serving.pid):
            os.kill(pid, signal.SIGTERM)
        else:
            serving.terminate()
        assert serving.wait(30.0) == 0
    assert "node_stopped" in log.read_text()


@pytest.mark.usefixtures("node")
def test_image_defines_a_health_check(images: Images) -> None:
    build = steps("In a container").splitlines()[0].split()
    output = images.execute("inspect", f"localhost/{build[build.index('-t') + 1]}")
    assert "--ping" in output.partition('"Healthcheck"')[2]
