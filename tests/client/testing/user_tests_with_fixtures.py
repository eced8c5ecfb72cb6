"""Sample user tests with pytest-asyncio fixtures, run by `test_plugin.py`.

They check the kit's pytest plugin. Its fixture `shard_cluster` is a node in this process, with the
namespace "test". A test that uses it runs on virtual time.
"""

import asyncio
import time
from collections.abc import AsyncIterator

import pytest_asyncio

from shard_coordinator import Executor, Shard
from shard_coordinator.testing import LocalCluster


@pytest_asyncio.fixture
async def running_keys(shard_cluster: LocalCluster) -> AsyncIterator[list[str]]:
    """Run an executor, and yield the keys of the shards that it runs."""
    keys: list[str] = []

    async def start(shard: Shard) -> None:
        keys.append(shard.key)

    async def stop(shard: Shard) -> None:
        keys.remove(shard.key)

    async with Executor(
        shard_cluster.endpoints, namespace="test", name="a", on_start=start, on_stop=stop
    ):
        yield keys


async def test_a_fixture_may_start_the_cluster(
    running_keys: list[str], shard_cluster: LocalCluster
) -> None:
    await shard_cluster.declare("clicks")
    assert running_keys == ["clicks"]


async def test_each_test_has_a_cluster_of_its_own(
    running_keys: list[str], shard_cluster: LocalCluster
) -> None:
    assert running_keys == []
    assert shard_cluster.owners() == {}


async def test_time_is_real_without_a_cluster_fixture() -> None:
    began_at = time.monotonic()
    await asyncio.sleep(0.02)
    assert time.monotonic() - began_at >= 0.015
