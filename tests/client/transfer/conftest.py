"""Fixtures of the backup tests."""

import pytest


@pytest.fixture
def backup_file(tmp_path):
    return tmp_path / "cluster.backup"
