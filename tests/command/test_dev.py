"""`shard-coordinator dev`, a single node for development that creates namespaces on first use.

It skips a new namespace's claim window, but only where no executor can still hold a lease. A
namespace's `recovering` field is true while its claim window is open.
"""

import asyncio
import contextlib
import shutil

import pytest

from coordinator.command import dev
from coordinator.node import Node
from shard_coordinator import Executor, Operator, Router, errors
from tests.ports import free_ports

pytestmark = pytest.mark.long


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    ports = free_ports(4)
    return dev.dev_settings(next(port for port in ports if port + 1 in ports))  # Raft uses port + 1


@contextlib.asynccontextmanager
async def running(settings):
    """Run a development node, and yield an operator."""
    node = Node(settings)
    await node.start()
    dev.enable(node)
    try:
        async with Operator([settings.api_url], timeout_s=30) as operator:
            await operator.create_namespace("other", kind="open")  # waits for the election
            yield operator
    finally:
        await node.stop()


def new_executor(settings, started):
    """Return an executor of the namespace "jobs" that puts each started shard into `started`."""
    return Executor(
        [settings.api_url],
        namespace="jobs",
        name="a",
        on_start=started.put_nowait,
        on_stop=lambda _: None,
    )


async def test_first_use_creates_a_namespace_that_assigns_at_once(settings, caplog):
    caplog.set_level("INFO", "client")
    started = asyncio.Queue()
    async with running(settings) as operator:
        # An operator's read creates no namespace. A declaration, a router and an executor each do.
        with pytest.raises(errors.NotFound):
            await operator.executors("jobs")
        await operator.declare_shards("declared", ["x"])
        async with Router([settings.api_url], namespace="routed") as router:
            await router.ready(30)
        async with new_executor(settings, started):
            # None of the namespaces has an open claim window.
            windows = {view.namespace: view.recovering for view in await operator.namespaces()}
            assert windows == dict.fromkeys(["declared", "jobs", "other", "routed"], False)
            await operator.declare_shards("jobs", ["acme"])
            assert (await started.get()).key == "acme"
            assert "_failed" not in caplog.text  # no client logged a failed request


@pytest.mark.parametrize("loss", [None, "journal", "namespace"])
async def test_a_restarted_node_opens_a_claim_window_only_if_it_lost_the_owners(settings, loss):
    """The node restarts while an executor runs. `loss` is what is deleted before the restart."""
    started = asyncio.Queue()
    async with contextlib.AsyncExitStack() as node:
        operator = await node.enter_async_context(running(settings))
        async with new_executor(settings, started):
            await operator.declare_shards("jobs", ["acme"])
            epoch = (await started.get()).epoch
            if loss == "namespace":
                await operator.delete_namespace("jobs", force=True)
            await node.aclose()
            if loss == "journal":
                shutil.rmtree(settings.storage.dir)
            operator = await node.enter_async_context(running(settings))
            if loss == "namespace":
                await operator.declare_shards("jobs", ["acme"])
            # Wait until the restarted node knows the executor.
            while not any(view.executors for view in await operator.namespaces()):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            # If the node no longer knows who owns the shard, it must wait for claims.
            assert (await operator.namespace("jobs")).recovering == (loss is not None)
            if loss is None:
                assert (await operator.shard("jobs", "acme")).epoch == epoch


def test_settings_in_the_environment_are_reported_as_ignored(monkeypatch, capsys):
    async def run(_options):
        return 0

    monkeypatch.setattr(dev, "run", run)
    monkeypatch.setenv("SHARD_COORDINATOR_LOG_LEVEL", "debug")
    monkeypatch.setenv("SHARD_COORDINATOR__STORAGE__DIR", "state")
    assert dev.main([]) == 0
    expected = "Ignoring SHARD_COORDINATOR_LOG_LEVEL, SHARD_COORDINATOR__STORAGE__DIR:"
    assert capsys.readouterr().err.startswith(expected)
