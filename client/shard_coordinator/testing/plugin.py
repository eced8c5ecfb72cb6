"""The pytest plugin that provides the `shard_cluster` and `shard_node` fixtures.

pytest loads it in every project that installs the kit. Loading it must not import `client` or
`coordinator`, because the project may have its own modules with those names.
"""

import asyncio
import inspect
from collections.abc import Iterator
from typing import cast

import pytest

from shard_coordinator._support.signatures import signature_of
from shard_coordinator.testing.cluster import LocalCluster
from shard_coordinator.testing.private import private_node

_NAME = "shard_cluster"


def pytest_configure(config: pytest.Config) -> None:
    """Register the `shard_cluster` mark."""
    config.addinivalue_line(
        "markers",
        f"{_NAME}(...): LocalCluster arguments for the fixture of the same name",
    )


@pytest.fixture
def shard_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """A `shard_coordinator.testing.LocalCluster` that starts on first use."""
    mark = request.node.get_closest_marker(_NAME)
    cluster = LocalCluster(**({} if mark is None else mark.kwargs))
    yield cluster
    cluster.abandon()


@pytest.fixture
def shard_node() -> Iterator[None]:
    """A `shard_coordinator.testing.private_node` for this test.

    A fixture that starts the application must request this one, so that the node is there first.
    """
    with private_node():
        yield


@pytest.hookimpl
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run an async test that uses `shard_cluster`, if no other plugin runs it."""
    should_run = _NAME in pyfuncitem.fixturenames and inspect.iscoroutinefunction(pyfuncitem.obj)
    if not should_run:
        return None
    names = signature_of(pyfuncitem.obj).parameters
    cluster = cast("LocalCluster", pyfuncitem.funcargs[_NAME])

    async def run() -> None:
        async with cluster:
            await pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names})

    asyncio.run(run())
    return True
