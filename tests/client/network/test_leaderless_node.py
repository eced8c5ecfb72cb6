"""Clients prefer a node that has a leader, and no wait ends on what another node says.

Three real nodes run. `cut_off` makes one of them a follower that no longer hears from the others.
"""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from shard_coordinator import Executor, Operator, errors
from shard_coordinator.network import transport
from tests.api.nodes import cluster_settings, running_nodes
from tests.claim_window import close_claim_window
from tests.client.callback_log import noop
from tests.client.cli_run import run_shardctl
from tests.client.scripted import never_respond, ok, problem, scripted_server
from tests.client.transports import FirstEndpointRng
from tests.waiting import until


def new_executor(endpoints, name):
    return Executor(
        endpoints, namespace="jobs", name=name, on_start=noop, on_stop=noop, leave_timeout_s=0.1
    )


async def cut_off(node):
    await node.consensus._links.stop()
    await until(lambda: node.consensus.status().leader is None)


@pytest.fixture
async def cluster():
    """The node at `old_url` has missed the end of a drain, and the namespace "new"."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = await stack.enter_async_context(running_nodes(*cluster_settings(count=3)))
        await until(lambda: all(node.store.state.cluster_id for node in nodes))
        nodes = sorted(nodes, key=lambda node: node.leader.is_leading)
        urls = [node.settings.api_url for node in nodes]
        operator = await stack.enter_async_context(Operator(urls[1:]))
        await operator.create_namespace("jobs")
        await close_claim_window(nodes, "jobs")
        await stack.enter_async_context(new_executor(urls[1:], "e1"))
        drain = await operator.drain_executor("jobs", "e1", reason="x", force=True)
        await until(lambda: nodes[0].store.state.namespaces["jobs"].drains)
        await cut_off(nodes[0])
        await operator.undrain_executor("jobs", "e1")
        await operator.create_namespace("new")
        yield SimpleNamespace(nodes=nodes, urls=urls, old_url=urls[0], drain_id=drain.id)


@pytest.fixture
async def outdated(cluster):
    """The same, once that node has been without a leader for longer than an election."""
    status = cluster.nodes[0].consensus.status
    await until(lambda: status().leader_contact_age_s > transport._CONTACT_MAX_S + 0.5)
    return cluster


async def shardctl(url, command):
    return await asyncio.to_thread(run_shardctl, "--endpoints", url, *command.split(), "-n", "jobs")


@pytest.mark.long
async def test_no_wait_succeeds_at_a_node_that_has_just_lost_its_leader(cluster):
    async with Operator(cluster.old_url) as operator:
        with pytest.raises(errors.TimedOut):
            await operator.wait_drained("jobs", cluster.drain_id, timeout_s=1.0)
    result = await shardctl(cluster.old_url, f"drain wait {cluster.drain_id} --timeout 0.1")
    assert result.status != 0
    assert "cluster unavailable: no_leader" in result.err


@pytest.mark.long
async def test_a_read_is_current_if_it_can_be_and_otherwise_says_its_age(outdated):
    async def ask(method, *arguments):
        async with Operator(outdated.urls, rng=FirstEndpointRng()) as operator:
            return await method(operator, *arguments)

    assert (await ask(Operator.executor, "jobs", "e1")).status == "active"
    assert (await ask(Operator.namespace, "new")).namespace == "new"
    assert len(await ask(Operator.namespaces)) == 2
    assert (await ask(Operator.cluster)).has_quorum
    with pytest.raises(errors.NotFound):
        await ask(Operator.drain, "jobs", outdated.drain_id)
    assert not (await shardctl(",".join(outdated.urls), "executor list")).warnings

    await asyncio.gather(*(node.stop() for node in outdated.nodes[1:]))
    result = await shardctl(",".join(outdated.urls), "executor list")
    assert (result.status, "e1" in result.out) == (0, True)
    (warning,) = result.warnings
    assert warning.endswith(" s old")
    with pytest.raises(errors.NotFound):
        await ask(Operator.namespace, "new")


async def test_frozen_nodes_delay_only_the_first_read_of_an_outage():
    def leaderless(request):
        if "consistency" in request.query:
            return problem(503, "no_leader")(request)
        return ok({"namespaces": []}, X_Leader_Contact_Seconds="Infinity")(request)

    async with scripted_server(leaderless) as node, scripted_server(never_respond) as frozen:
        clock = asyncio.get_running_loop().time
        options = {"rng": FirstEndpointRng(), "timeout_s": 1.0, "monotonic": clock}
        async with Operator([node.url, frozen.url], **options) as operator:
            for _ in range(5):
                assert await operator.namespaces() == []
        assert len(frozen.requests) == 1
