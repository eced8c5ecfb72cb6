"""Replaces each follower with a node of the same name at another address, while a client writes.

`POST /v1/cluster/members` with an existing name changes that member's address. The request is
refused while the old process still runs, and the old process logs a warning if it returns.
"""

import asyncio
import json
import sys

from tests.ports import free_ports
from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses

NAMESPACE_PATH = "/v1/namespaces/members"


async def keep_declaring_shards(nodes: NodeProcesses, leader, stop):
    """Declare shards on the leader until `stop` is set, and return the response statuses."""
    statuses = []
    while not stop.is_set():
        body = {"keys": [f"key-{len(statuses)}"]}
        status, _ = await nodes.request_node(leader, "POST", f"{NAMESPACE_PATH}/shards", body)
        statuses.append(status)
        await asyncio.sleep(0.005)
    return statuses


async def replace_at_new_address(nodes: NodeProcesses, leader, name):
    raft_port, api_port = free_ports(2)
    # The node's next start writes these addresses into its settings.
    nodes.raft_addresses[name] = f"127.0.0.1:{raft_port}"
    nodes.api_urls[name] = f"http://127.0.0.1:{api_port}"
    member = {"node": name, "raft": nodes.raft_addresses[name], "api": nodes.api_urls[name]}

    status, body = await nodes.request_node(leader, "POST", "/v1/cluster/members", member)
    assert status == 409
    assert "stop it first" in json.loads(body)["detail"]

    await nodes.kill(name)
    await asyncio.sleep(1.5)  # its connection times out within a second
    status, _ = await nodes.request_node(leader, "POST", "/v1/cluster/members", member)
    assert status == 200
    await nodes.start(name)
    await nodes.wait_until_ready([name])


async def check_replaced_process_is_rejected(nodes: NodeProcesses, processes, config, api_url):
    """Start the old process again, as a supervisor might. It must warn and stay unready."""
    name = config.stem
    await processes.start(name, [sys.executable, "-m", "coordinator", "--config", str(config)])
    await nodes.wait_for_log(name, "is obsolete; stop it")
    status, _ = await nodes.request("GET", f"{api_url}/readyz", timeout_s=5.0)
    assert status == 503
    await processes.kill(name)


async def test_each_follower_is_replaced_at_a_new_address_and_no_write_fails(
    tmp_path, processes: Processes
):
    async with NodeProcesses(tmp_path, processes) as nodes:
        leader, followers = await nodes.leader_and_followers()
        status, _ = await nodes.request_node(leader, "PUT", NAMESPACE_PATH, {"kind": "open"})
        assert status == 201
        stop = asyncio.Event()
        writing = asyncio.create_task(keep_declaring_shards(nodes, leader, stop))
        try:
            for name in followers:
                old_config = nodes.write_config(name).rename(tmp_path / f"former-{name}.toml")
                old_url = nodes.api_urls[name]
                await replace_at_new_address(nodes, leader, name)
                # n1, the lowest name, opens no connections to its peers, so its old process would
                # never learn that it was replaced. At least one follower is not n1.
                if name != "n1":
                    await check_replaced_process_is_rejected(nodes, processes, old_config, old_url)
        finally:
            stop.set()
            statuses = await writing
        assert set(statuses) == {201}
        assert len(statuses) > 100  # the writer was active
        for name in nodes.names:
            view = await nodes.cluster_view(name)
            assert view.leader == leader
            # The node knows the role of every member, including the replaced ones.
            assert all(member.role for member in view.nodes)
