"""A fixture for tests of the SQLite journal."""

import tempfile
from pathlib import Path

import pytest


@pytest.fixture
def ram_dir(tmp_path):
    """A folder whose syncs cost nothing, for tests of many commits."""
    memory = Path("/dev/shm")  # noqa: S108 - a private folder is made in it
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else tmp_path) as folder:
        yield Path(folder)
