"""A fixture for tests of the journal, the SQLite file in which a node keeps its Raft state."""

import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def ram_dir(tmp_path):
    """A folder in memory where available, so that tests of many commits wait for no disk."""
    memory = Path("/dev/shm")  # noqa: S108 - a private folder is made in it
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else tmp_path) as folder:
        yield Path(folder)
