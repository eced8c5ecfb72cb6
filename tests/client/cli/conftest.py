"""Fixtures that run `shardctl` and executors in the test's own namespace, on the shared node.

The parent folder's conftest.py provides that node (`cluster`) and the `namespace`.
"""

import pytest

from shard_coordinator import Executor
from shard_coordinator.cli import session, waits
from tests.client.callback_log import CallbackLog
from tests.client.cli.running import shardctl_at
from tests.client.cli_run import CommandResult
from tests.client.cluster import InProcessCluster


@pytest.fixture(autouse=True)
def short_poll_intervals(monkeypatch):
    """Keep `--wait` and `--watch` from pausing as long as they would for a person."""
    monkeypatch.setattr(waits, "POLL_S", 0.02)
    monkeypatch.setattr(session, "WATCH_EVERY_S", 0.02)
    monkeypatch.setattr(session, "WATCH_PAUSE_S", 0.02)


@pytest.fixture
def shardctl(cluster: InProcessCluster, namespace: str):
    """A function that runs a `shardctl` command line, and returns its exit status and output."""

    async def run(line: str) -> CommandResult:
        return await shardctl_at(cluster.endpoints[0], f"-n {namespace} {line}")

    return run


@pytest.fixture
def new_executor(cluster: InProcessCluster, namespace: str):
    """A function that creates an executor, which joins in an `async with` block."""

    def create(name: str, **options) -> Executor:
        return CallbackLog().new_executor(cluster.endpoints, namespace, name, **options)

    return create
