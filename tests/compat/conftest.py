"""Fixtures of the tests that run the code of an earlier release."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.rig.processes import Processes
from tests.rig.releases import (
    RELEASE_COMMITS,
    ReleaseUnavailableError,
    python_args_for_release,
    unpack_release,
)


@pytest.fixture(scope="module", params=RELEASE_COMMITS)
def release_version(request):
    """Each earlier release in turn. A module overrides this fixture to test only one."""
    return request.param


@pytest.fixture(scope="module")
def release_dir(tmp_path_factory, release_version):
    """The release's source, unpacked from git."""
    try:
        folder = unpack_release(tmp_path_factory.mktemp("release"), release_version)
    except ReleaseUnavailableError as error:
        pytest.skip(str(error))
    # Releases import the kit as `client`. The current kit is installed under that name too, so
    # check that a program in this folder gets the release's own.
    (folder / "locate_kit.py").write_text("import client; print(client.router.__file__)")
    argv = [sys.executable, *python_args_for_release(folder, "locate_kit")]
    assert Path(subprocess.check_output(argv, text=True, timeout=30).strip()).is_relative_to(folder)
    return folder


@pytest.fixture
async def processes(tmp_path):
    """Starts the test's subprocesses, and ends those that still run afterwards."""
    async with Processes(tmp_path) as started:
        yield started
