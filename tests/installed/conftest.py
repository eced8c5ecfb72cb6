"""One booted Debian shared by these tests, because building it takes a few minutes.

To build it only once, set DEBIAN_FOLDER to a path at which it can stay. The tests use a copy.
"""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.installed.debian import BootedDebian, booted, build_debian, copy_checkout, run
from tests.system.doc_scripts import documented_script

BASE_IMAGE = "docker.io/library/python:3.14-slim"


@pytest.fixture(scope="package")
def debian(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootedDebian]:
    system = tmp_path_factory.mktemp("debian") / "system"
    original = Path(os.environ.get("DEBIAN_FOLDER") or system).absolute()
    if not original.exists():
        build_debian(original)
    if original != system:
        run("cp", "--archive", "--reflink=auto", original, system)
    copy_checkout(system / "src")
    with booted(system) as machine:
        yield machine
    shutil.rmtree(system)  # several GB


@pytest.fixture(scope="package")
def engines(debian: BootedDebian) -> BootedDebian:
    """Docker and Podman have a local Debian under the base image's name, so need no registry."""
    for engine in ("docker", "podman"):
        path = "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin"
        debian.execute(f"{engine} import --change '{path}' /base.tar {BASE_IMAGE}")
    return debian


@pytest.fixture(scope="package")
def installed_node(debian: BootedDebian) -> BootedDebian:
    """The guide's commands have installed the unit of one node, with TLS and tokens."""
    commands = documented_script("deployment.md", "On machines", containing="venv")
    # In the guide, the operator runs `shard-coordinator init` elsewhere and copies its files here.
    before, separator, after = commands.partition("install -D -g")
    assert separator
    init = "/opt/shard-coordinator/bin/shard-coordinator init n1.example --out ~/cluster"
    debian.execute(f"{before}{init}\ncp -r ~/cluster/n1 ~\n{separator}{after}")
    debian.execute("systemctl is-active shard-coordinator\nsystemctl stop shard-coordinator")
    return debian


@pytest.fixture(scope="module")
def machine(installed_node: BootedDebian) -> Iterator[BootedDebian]:
    """That node runs for the tests of one file."""
    installed_node.execute("systemctl reset-failed\nsystemctl start shard-coordinator")
    yield installed_node
    installed_node.execute("systemctl stop shard-coordinator")
