"""Shared fixtures. Every test here is marked `long`, and so runs in `make test-long`."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.rig.processes import Processes


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.long)


@pytest.fixture
async def processes(tmp_path: Path) -> AsyncIterator[Processes]:
    """Starts subprocesses by name, logs each to `tmp_path/NAME.log`, and kills all at the end."""
    async with Processes(tmp_path) as started:
        yield started
