"""Fixtures for the endpoint `local://`: a private node that its clients start on demand."""

import os
from pathlib import Path

import pytest

from shard_coordinator.network.local import local_folder


@pytest.fixture
def folder(request) -> Path:
    """The folder of the test's own local node. The kit's `shard_node` fixture sets it up."""
    request.getfixturevalue("shard_node")
    return Path(os.environ[local_folder.FOLDER_VARIABLE]).resolve()
