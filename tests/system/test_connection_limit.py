"""A fleet whose heartbeats and long polls fit the cluster's connections, but not the leader's."""

import contextlib
import re

import aiohttp

from shard_coordinator import Executor
from tests.rig.nodes import Nodes
from tests.waiting import until

CONNECTIONS = 150
EXECUTORS = 95


async def count_polls(url):
    """Ask on a new connection, as a health check does. Return None if the node refuses it."""
    with contextlib.suppress(aiohttp.ClientError):
        async with aiohttp.request("GET", f"{url}/metrics", raise_for_status=True) as response:
            return float(
                re.search(r"\nshard_coordinator_watch_waiters (\S+)", await response.text())[1]
            )
    return None


async def do_nothing(shard):
    pass


async def test_long_polls_leave_a_full_leader(tmp_path, processes):
    nodes = Nodes(tmp_path, processes, extra_settings=f"[limits]\nconnections = {CONNECTIONS}\n")

    async def all_poll_and_every_node_has_room():
        counts = [await count_polls(url) for url in nodes.urls]
        return None not in counts and sum(counts) == EXECUTORS

    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
        await nodes.request_leader(
            "PUT", "/v1/namespaces/jobs", {"kind": "fixed", "shard_count": 1}
        )
        # All polls begin on the leader, as they can after both followers have restarted.
        url = nodes.api_urls[await nodes.wait_for_leader()]
        for number in range(EXECUTORS):
            executor = Executor(
                url, namespace="jobs", name=f"e{number}", on_start=do_nothing, on_stop=do_nothing
            )
            await stack.enter_async_context(executor)
        await until(all_poll_and_every_node_has_room, within_s=60)
