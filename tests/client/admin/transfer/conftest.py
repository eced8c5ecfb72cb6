"""Fixtures of the tests that save a cluster's state to a backup file and restore it from there."""

import pytest


@pytest.fixture
def backup_file(tmp_path):
    """A path for the test's backup. The file does not exist yet."""
    return tmp_path / "cluster.backup"
