"""Replaces each follower with a node of the same name at another address, while a client writes.

`POST /v1/cluster/members` with an existing name changes that member's address. The request is
refused while the old process still runs, and the old process is told to stop if it returns.
"""

import asyncio
import json
import sys

from tests.ports import free_ports
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.waiting import until

NAMESPACE = "members"


async def post(nodes, name, path, body):
    status, response = await nodes.request(
        "POST", f"{nodes.api_urls[name]}{path}", body=body, timeout_s=10.0
    )
    return status, json.loads(response)


async def keep_writing(nodes, leader, stop):
    """Keep declaring shards on the leader and collect the response statuses."""
    statuses = []
    while not stop.is_set():
        keys = {"keys": [f"key-{len(statuses)}"]}
        status, _ = await post(nodes, leader, f"/v1/namespaces/{NAMESPACE}/shards", keys)
        statuses.append(status)
        await asyncio.sleep(0.005)
    return statuses


def assign_new_ports(nodes, name):
    """Give a node new ports for its next start, and return the request body that announces them."""
    raft, api = free_ports(2)
    nodes.raft_addresses[name] = f"127.0.0.1:{raft}"
    nodes.api_urls[name] = f"http://127.0.0.1:{api}"
    return {"node": name, "raft": nodes.raft_addresses[name], "api": nodes.api_urls[name]}


async def check_replaced_process_is_rejected(folder, processes, nodes, name, api):
    """Start the old process again, as a supervisor might. It must warn and stay unready."""
    argv = [sys.executable, "-m", "coordinator", "--config", str(folder / f"former-{name}.toml")]
    await processes.start(f"former-{name}", argv)
    log = folder / f"former-{name}.log"
    await until(lambda: log.exists() and "is obsolete; stop it" in log.read_text(), within_s=20.0)
    status, _ = await nodes.request("GET", f"{api}/readyz", timeout_s=5.0)
    assert status == 503
    await processes.kill(f"former-{name}")


async def test_each_follower_is_replaced_at_a_new_address_and_no_write_fails(tmp_path):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        try:
            await nodes.start_all()
            leader = await nodes.wait_for_leader()
            url = f"{nodes.api_urls[leader]}/v1/namespaces/{NAMESPACE}"
            status, _ = await nodes.request("PUT", url, body={"kind": "open"}, timeout_s=10.0)
            assert status == 201
            stop = asyncio.Event()
            writing = asyncio.create_task(keep_writing(nodes, leader, stop))
            try:
                for name in [name for name in nodes.names if name != leader]:
                    nodes.write_config(name).rename(tmp_path / f"former-{name}.toml")
                    former_api = nodes.api_urls[name]
                    member = assign_new_ports(nodes, name)
                    status, problem = await post(nodes, leader, "/v1/cluster/members", member)
                    assert status == 409
                    assert "stop it first" in problem["detail"]
                    await nodes.kill(name)
                    await asyncio.sleep(1.5)  # its connection times out within a second
                    status, _ = await post(nodes, leader, "/v1/cluster/members", member)
                    assert status == 200
                    await nodes.start(name)
                    await nodes.wait_until_ready([name])
                    # The node with the lowest name opens no connections to its peers, so its old
                    # process would never learn that it was replaced.
                    if name != min(nodes.names):
                        await check_replaced_process_is_rejected(
                            tmp_path, processes, nodes, name, former_api
                        )
            finally:
                stop.set()
                statuses = await writing
            assert set(statuses) == {201}, [s for s in statuses if s != 201]
            assert len(statuses) > 100  # the writer was active
            views = [await nodes.cluster_view(name) for name in nodes.names]
            assert {view.leader for view in views} == {leader}
            # Every node knows the role of every member, including the replaced ones.
            assert all(item.role for view in views for item in view.nodes)
        finally:
            await nodes.close_connections()
