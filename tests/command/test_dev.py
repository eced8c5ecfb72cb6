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
from tests.ports import free_port_pair
from tests.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture
def settings(tmp_path, monkeypatch):
    # The node keeps its journal, its Raft state on disk, below this folder.
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return dev.dev_settings(free_port_pair())


@contextlib.asynccontextmanager
async def running_dev_node(settings):
    """Run a development node, and yield an operator."""
    node = Node(settings)
    await node.start()
    dev.enable(node)  # makes the ordinary node create namespaces on first use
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
    caplog.set_level("INFO", "shard_coordinator")
    started = asyncio.Queue()
    async with running_dev_node(settings) as operator:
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


class RestartableNode:
    """A development node that keeps its port and its journal's folder across restarts."""

    def __init__(self, settings):
        self._settings, self._stack = settings, contextlib.AsyncExitStack()

    async def start(self):
        self.operator = await self._stack.enter_async_context(running_dev_node(self._settings))

    async def stop(self):
        await self._stack.aclose()

    async def is_claim_window_open(self):
        """Wait until the node knows the executor, and then check its namespace."""

        async def knows_the_executor():
            return any(view.executors for view in await self.operator.namespaces())

        await until(knows_the_executor, within_s=50)
        return (await self.operator.namespace("jobs")).recovering


@pytest.fixture
async def node(settings):
    """A node on which one executor runs the shard "acme". The executor outlives its restarts."""
    node, started = RestartableNode(settings), asyncio.Queue()
    await node.start()
    async with new_executor(settings, started):
        await node.operator.declare_shards("jobs", ["acme"])
        await started.get()
        yield node
    await node.stop()


async def test_a_restarted_node_that_knows_the_owners_opens_no_claim_window(node: RestartableNode):
    epoch = (await node.operator.shard("jobs", "acme")).epoch
    await node.stop()
    await node.start()
    assert not await node.is_claim_window_open()
    assert (await node.operator.shard("jobs", "acme")).epoch == epoch


async def test_a_node_that_lost_its_journal_opens_a_claim_window(node: RestartableNode, settings):
    await node.stop()
    shutil.rmtree(settings.storage.dir)
    await node.start()
    assert await node.is_claim_window_open()


async def test_a_namespace_that_was_deleted_before_a_restart_gets_a_claim_window(
    node: RestartableNode,
):
    """The executor may still hold a lease from the deleted namespace of that name."""
    await node.operator.delete_namespace("jobs", force=True)
    await node.stop()
    await node.start()
    await node.operator.declare_shards("jobs", ["acme"])
    assert await node.is_claim_window_open()


def test_settings_in_the_environment_are_reported_as_ignored(monkeypatch, capsys):
    async def run(_options):
        return 0

    # Start no node. The development node reads no settings, so the command warns about these.
    monkeypatch.setattr(dev, "run", run)
    monkeypatch.setenv("SHARD_COORDINATOR_LOG_LEVEL", "debug")
    monkeypatch.setenv("SHARD_COORDINATOR__STORAGE__DIR", "state")
    assert dev.main([]) == 0
    expected = "Ignoring SHARD_COORDINATOR_LOG_LEVEL, SHARD_COORDINATOR__STORAGE__DIR:"
    assert capsys.readouterr().err.startswith(expected)
