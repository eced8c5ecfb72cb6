"""A fleet whose heartbeats and long polls fit the cluster's connections, but not the leader's."""

import asyncio
import contextlib
import re
import time

import aiohttp
import pytest

from shard_coordinator import Executor, LeaseState
from tests.rig.nodes import Nodes
from tests.waiting import until

CONNECTIONS = 300
EXECUTORS = 200
PATIENT_POLICY = {"lease_ttl_s": 120, "heartbeat_interval_s": 5}


async def count_polls(url):
    """Return None unless the node has room for several new connections, such as health checks."""
    with contextlib.suppress(aiohttp.ClientError):
        async with aiohttp.request("GET", f"{url}/metrics", raise_for_status=True) as response:
            gauges = dict(re.findall(r"\nshard_coordinator_(\w+) (\S+)", await response.text()))
            if float(gauges["http_connections"]) <= CONNECTIONS - 3:
                return float(gauges["watch_waiters"])
    return None


async def do_nothing(shard):
    pass


async def test_long_polls_leave_a_full_leader(tmp_path, processes):
    nodes = Nodes(tmp_path, processes, extra_settings=f"[limits]\nconnections = {CONNECTIONS}\n")

    async def all_poll_and_every_node_has_room():
        counts = [await count_polls(nodes.api_urls[name]) for name in nodes.running]
        return None not in counts and sum(counts) == EXECUTORS

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
        await nodes.request_leader(
            "PUT", "/v1/namespaces/jobs", {"kind": "fixed", "shard_count": 1}
        )
        for number in range(EXECUTORS):
            executor = Executor(
                nodes.urls,
                namespace="jobs",
                name=f"e{number}",
                on_start=do_nothing,
                on_stop=do_nothing,
            )
            await stack.enter_async_context(executor)
        await until(all_poll_and_every_node_has_room)
        followers = sorted(set(nodes.names) - {await nodes.wait_for_leader()})
        for follower in 2 * followers:  # each restart sends some more polls to the leader
            await nodes.kill(follower)
            await until(all_poll_and_every_node_has_room, within_s=40)
            await nodes.start(follower)
            await nodes.wait_until_ready([follower])


@pytest.mark.parametrize(("executor_count", "fits_two_nodes"), [(120, True), (160, False)])
async def test_operators_reach_nodes_that_the_fleet_fills(
    tmp_path, processes, executor_count, fits_two_nodes
):
    """The policy is patient, because all executors share one process, which may get little CPU.

    A full node closes a new connection that stays silent for a second. Connecting again then takes
    more of the process's time, and a heartbeat may need many attempts.
    """
    nodes = Nodes(tmp_path, processes, extra_settings="[limits]\nconnections = 128\n")
    states, leases = set(), []

    async def assert_nodes_keep_responding():
        ends_at = time.monotonic() + 2 * PATIENT_POLICY["heartbeat_interval_s"]
        while time.monotonic() < ends_at:
            await asyncio.sleep(0.5)
            for name in nodes.running:
                async with aiohttp.request("GET", f"{nodes.api_urls[name]}/metrics") as response:
                    assert response.status == 200

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
        namespace = {"kind": "open", "policy": PATIENT_POLICY}
        await nodes.request_leader("PUT", "/v1/namespaces/jobs", namespace)
        callbacks = {"on_start": do_nothing, "on_stop": do_nothing, "on_lease": states.add}
        for number in range(executor_count):
            executor = Executor(nodes.urls, namespace="jobs", name=f"e{number}", **callbacks)
            await stack.enter_async_context(executor)
            leases.append(executor._components.runner.lease)
        await assert_nodes_keep_responding()
        if fits_two_nodes:
            await nodes.kill(await nodes.wait_for_leader())
            await nodes.wait_for_leader()
            latest = max(lease.act_until for lease in leases)
            await assert_nodes_keep_responding()
            await until(lambda: all(one.act_until > latest for one in leases), within_s=60)
        assert LeaseState.LOST not in states
