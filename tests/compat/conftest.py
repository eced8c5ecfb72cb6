"""Fixtures of the tests that run the code of an earlier release."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.rig.processes import Processes
from tests.rig.releases import (
    LAST_RELEASE,
    ReleaseUnavailableError,
    python_args_for_release,
    unpack_release,
)


@pytest.fixture(scope="module", params=[LAST_RELEASE])
def release_version(request):
    """The last release. A module that reads stored data overrides this fixture."""
    return request.param


@pytest.fixture(scope="module")
def release_dir(tmp_path_factory, release_version):
    """The release's source, unpacked from git."""
    try:
        folder = unpack_release(tmp_path_factory.mktemp("release"), release_version)
    except ReleaseUnavailableError as error:
        pytest.skip(str(error))
    # Check that a program in this folder gets the release's kit, and not the installed one.
    (folder / "locate_kit.py").write_text("import shard_coordinator as kit; print(kit.__file__)")
    argv = [sys.executable, *python_args_for_release(folder, "locate_kit")]
    assert Path(subprocess.check_output(argv, text=True, timeout=30).strip()).is_relative_to(folder)
    return folder


@pytest.fixture
async def processes(tmp_path):
    """Starts the test's subprocesses, and ends those that still run afterwards."""
    async with Processes(tmp_path) as started:
        yield started
