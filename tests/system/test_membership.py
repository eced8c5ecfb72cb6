"""Real nodes join, leave and lose their state while executors keep their shards.

`nodes.raft_addresses` maps the members to their Raft addresses. Each node's settings are written
from it when the node starts, so the first test edits it as the membership changes.
"""

import asyncio
import contextlib
import signal

from shard_coordinator import Operator
from tests.client.callback_log import CallbackLog
from tests.client.cli_run import run_shardctl
from tests.rig.processes import Processes
from tests.system.cluster import NodeProcesses
from tests.waiting import until

POLICY = {
    "lease_ttl_s": 10.0,
    "heartbeat_interval_s": 0.2,
    "initial_hold_s": 0.0,
    "balancer": {"mode": "off"},
}


@contextlib.asynccontextmanager
async def executors_that_never_stop_a_shard(nodes):
    """Run two executors with 20 shards, and assert on exit that no shard was ever stopped.

    Yields an operator, and a function that returns the epoch of each running shard by key.
    """
    log = CallbackLog()
    async with Operator(nodes.urls) as operator:
        await operator.create_namespace("jobs", policy=POLICY)
        async with (
            log.new_executor(nodes.urls, "jobs", "e1") as one,
            log.new_executor(nodes.urls, "jobs", "e2") as two,
        ):

            def running_epochs():
                return {**one.running(), **two.running()}

            await operator.declare_shards("jobs", [f"first-{number}" for number in range(20)])
            await until(lambda: len(running_epochs()) == 20, within_s=60)
            yield operator, running_epochs
            assert log.stopped_keys() == []
            assert len(log.calls) == len(running_epochs())  # each shard started once


async def run_cluster_command(nodes, *arguments):
    result = await asyncio.to_thread(
        run_shardctl, "cluster", *arguments, "--endpoints", ",".join(nodes.urls)
    )
    assert result.status == 0, result


async def wait_for_voters(nodes, names):
    """Wait until each of these nodes lists exactly these members, all as leader or follower."""
    async with asyncio.timeout(60):
        for name in names:
            while True:
                view = await nodes.cluster_view(name)
                roles = {item.node: item.role for item in view.nodes} if view else {}
                if roles.keys() == set(names) and set(roles.values()) <= {"leader", "follower"}:
                    break
                await asyncio.sleep(0.05)


async def keep_declaring_shards(operator, stop):
    """Keep declaring new shards until `stop` is set, and return their keys."""
    keys = []
    while not stop.is_set():
        keys.append(f"key-{len(keys)}")
        await operator.declare_shards("jobs", keys[-1:])
        await asyncio.sleep(0.02)
    return keys


async def test_one_to_five_nodes_and_back_stops_no_shard_and_fails_no_write(tmp_path):
    async with Processes(tmp_path) as processes, contextlib.AsyncExitStack() as stack:
        nodes = NodeProcesses(tmp_path, processes, size=5, has_journal=True)
        stack.push_async_callback(nodes.close_connections)
        spare_addresses = {name: nodes.raft_addresses.pop(name) for name in nodes.names[1:]}
        await nodes.start("n1")
        await nodes.wait_until_ready(["n1"])
        operator, running_epochs = await stack.enter_async_context(
            executors_that_never_stop_a_shard(nodes)
        )
        before = running_epochs()
        stop = asyncio.Event()
        writing = asyncio.create_task(keep_declaring_shards(operator, stop))
        try:
            # A member that was added with the wrong address can be removed again.
            await operator.add_member("n2", api=nodes.api_urls["n2"], raft=spare_addresses["n3"])
            await operator.remove_member("n2")
            # Grow to five members.
            for name, raft in spare_addresses.items():
                await run_cluster_command(
                    nodes, "add-member", name, "--raft", raft, "--api", nodes.api_urls[name]
                )
                nodes.raft_addresses[name] = raft
                await nodes.start(name)
                await wait_for_voters(nodes, nodes.raft_addresses)
            # Shrink to one member, removing the leader and a follower in turn.
            for removes_leader in (True, False, True, False):
                leader = await nodes.wait_for_leader()
                name = leader if removes_leader else max(nodes.raft_addresses.keys() - {leader})
                await run_cluster_command(nodes, "remove-member", name)
                del nodes.raft_addresses[name]
                await nodes.wait_for_log(name, "was removed from the cluster")
                await wait_for_voters(nodes, nodes.raft_addresses)
        finally:
            stop.set()
            keys = await writing
        await until(lambda: running_epochs().keys() == {*before, *keys}, within_s=30)
        assert before.items() <= running_epochs().items()  # no epoch changed


async def test_a_reload_of_peers_needs_a_restart_only_if_they_are_not_the_members(tmp_path):
    async with Processes(tmp_path) as processes, contextlib.AsyncExitStack() as stack:
        nodes = NodeProcesses(tmp_path, processes, has_journal=True)
        stack.push_async_callback(nodes.close_connections)
        added, unused = (nodes.raft_addresses.pop(name) for name in ("n2", "n3"))
        await nodes.start("n1")
        await nodes.wait_until_ready(["n1"])
        await run_cluster_command(
            nodes, "add-member", "n2", "--raft", added, "--api", nodes.api_urls["n2"]
        )
        for address, expected in [(added, "reloaded"), (unused, "reload_needs_restart")]:
            nodes.raft_addresses["n2"] = address
            nodes.write_config("n1")
            nodes.send_signal("n1", signal.SIGHUP)
            await nodes.wait_for_log("n1", expected)
        _, after_first, after_second = nodes.read_log("n1").split("reloaded log_level")
        assert "reload_needs_restart" not in after_first
        assert "reload_needs_restart sections=node" in after_second


async def test_a_cluster_rebuilt_from_a_lagging_node_keeps_all_shards_and_reuses_no_epoch(tmp_path):
    async with Processes(tmp_path) as processes, contextlib.AsyncExitStack() as stack:
        nodes = NodeProcesses(tmp_path, processes)
        stack.push_async_callback(nodes.close_connections)
        await nodes.start_all()
        operator, running_epochs = await stack.enter_async_context(
            executors_that_never_stop_a_shard(nodes)
        )
        former_id = (await operator.cluster()).cluster_id
        leader, (follower, survivor) = await nodes.leader_and_followers()
        lost = sorted([leader, follower])
        # The survivor misses the shard "unseen". The other two then lose their state.
        processes.send_signal(survivor, signal.SIGSTOP)
        await asyncio.sleep(2)  # until its links are closed
        async with Operator([nodes.api_urls[leader]]) as direct:
            await direct.declare_shards("jobs", ["unseen"])
        await until(lambda: "unseen" in running_epochs(), within_s=30)
        before = running_epochs()
        for name in lost:
            await nodes.kill(name)
        processes.send_signal(survivor, signal.SIGCONT)
        for name in lost:
            # The flag lets a majority of empty nodes start a new cluster.
            await nodes.start(name, "--bootstrap")
        await nodes.wait_until_ready(nodes.names)
        # The shard is recovered from its executor's claim, with an epoch above all earlier ones.
        await until(lambda: running_epochs().get("unseen", 0) > max(before.values()), within_s=30)
        assert running_epochs().keys() == before.keys()
        # The new cluster's ID extends the old one, and it opened a claim window.
        assert (await operator.cluster()).cluster_id.startswith(f"{former_id}.")
        _, events = await nodes.request_node(survivor, "GET", "/v1/namespaces/jobs/events")
        assert b"claims_opened" in events
