"""Marks every test of this folder `long`, so that it runs in `make test-long`, one at a time."""

import pytest

from tests.ports import free_ports


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.long)


@pytest.fixture(autouse=True)
def _own_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make node processes take their ports from the tests' allocator, instead of the demo's."""
    monkeypatch.setattr("coordinator.demo.nodes.free_ports", free_ports)
