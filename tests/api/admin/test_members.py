"""Adding, removing and moving Raft members through the API, the kit and `shardctl`.

Moving a member gives it new Raft and API addresses. Adding one needs log format 2.
`membership.version` counts membership changes and `state.moved` holds the recorded moves, so `(0,
{})` means that nothing changed. The nodes are real and store their state on disk.

`shardctl(...)` returns the command's exit `status`, its `out` and its `err`. `Operator` is the
kit's client for operators. `running_nodes(*cluster_settings(count=1))` starts a separate
single-node cluster.
"""

import asyncio
import contextlib
import shutil

import aiohttp
import pytest
from msgspec.structs import replace

from coordinator.config.settings import ApiSettings, NodeSettings, Settings, StorageSettings
from coordinator.node import Node
from coordinator.process import Reloader, StartOptions
from coordinator.runtime.systemd import Notifier
from shard_coordinator import Operator, errors
from tests.api.nodes import cluster_settings, running_nodes
from tests.client.cli_run import run_shardctl
from tests.ports import free_port
from tests.waiting import until


def free_address():
    return f"127.0.0.1:{free_port()}"


@contextlib.asynccontextmanager
async def cluster(folder, size):
    """Yield the leader, its followers, and a function that returns a members route's response.

    The response is a pair of the status and the body text.
    """
    peers = {f"n{number}": free_address() for number in range(size)}
    nodes = [
        Node(
            Settings(
                node=NodeSettings(name=name, peers=peers),
                api=ApiSettings(bind=free_address()),
                storage=StorageSettings(dir=str(folder / name)),
            )
        )
        for name in peers
    ]
    async with contextlib.AsyncExitStack() as stack, aiohttp.ClientSession() as session:
        for node in nodes:
            await node.start()
            stack.push_async_callback(node.stop)
        await until(lambda: all(node.store.state.cluster_id for node in nodes))
        (leader,) = await until(lambda: [node for node in nodes if node.leader.is_leading])

        async def call_members(method, path="", **options):
            url = f"{leader.settings.api_url}/v1/cluster/members{path}"
            async with session.request(method, url, **options) as response:
                return response.status, await response.text()

        yield leader, [node for node in nodes if node is not leader], call_members


async def test_a_dry_run_and_a_late_retry_change_nothing(tmp_path):
    async with cluster(tmp_path, size=1) as (leader, _, call_members):
        member = {"node": "new", "raft": free_address(), "api": f"http://{free_address()}"}
        idempotent_addition = {"json": member, "headers": {"Idempotency-Key": "add"}}

        # A dry run changes neither the membership nor the log format.
        assert (await call_members("POST", "?dry_run=true", json=member))[0] == 200
        assert (leader.consensus.membership.version, leader.store.state.format) == (0, 1)

        # The new member is not running, so it stays a learner, which has no vote.
        assert '"role":"learner"' in (await call_members("POST", **idempotent_addition))[1]
        assert leader.store.state.format == 2

        # The only voter cannot be removed.
        assert "n0 is the only voter" in (await call_members("DELETE", "/n0"))[1]

        # A removal can be repeated with its idempotency key, but not without it.
        for _ in range(2):
            status, _text = await call_members(
                "DELETE", "/new", headers={"Idempotency-Key": "remove"}
            )
            assert status == 204
        assert "new is not a member" in (await call_members("DELETE", "/new"))[1]
        # A late retry of the addition succeeds, but does not bring the removed member back.
        assert (await call_members("POST", **idempotent_addition))[0] == 200
        assert list(leader.consensus.membership.addresses) == ["n0"]


async def test_two_destroyed_nodes_of_five_are_removed_in_format_1(tmp_path):
    async with cluster(tmp_path, size=5) as (leader, (*destroyed, up, _), call_members):
        for node in destroyed:
            await node.consensus.stop()
        await until(lambda: sum(peer.connected for peer in leader.consensus.status().peers) == 2)
        # Removing a running member would leave two running voters of four.
        status, text = await call_members("DELETE", f"/{up.settings.node.name}")
        assert (status, leader.store.state.format) == (409, 1)
        assert "there would be no quorum" in text
        for node in destroyed:
            assert (await call_members("DELETE", f"/{node.settings.node.name}"))[0] == 204
        assert len(leader.consensus.membership.voters) == 3


async def shardctl(node, *arguments):
    """Run `shardctl cluster ARGUMENTS` against the node."""
    return await asyncio.to_thread(
        run_shardctl, "--endpoints", node.settings.api_url, "cluster", *arguments
    )


async def stop_member(leader, node):
    """Stop a node, wait until the leader has lost its link to it, and return its name."""
    await node.stop()
    name = node.settings.node.name
    await until(lambda: name not in leader.consensus._links.up)
    return name


async def test_a_wrong_name_neither_adds_nor_moves_a_member(tmp_path):
    async with cluster(tmp_path, size=3) as (leader, (other, follower), call_members):
        api, raft = f"http://{free_address()}", free_address()

        # `shardctl` refuses to move an unknown member, or to add an existing one.
        result = await shardctl(follower, "move-member", "n11", "--api", api, "--raft", raft)
        assert "'n11' is not one of the members (n0, n1, n2)" in result.err
        name = await stop_member(leader, other)
        result = await shardctl(follower, "add-member", name, "--api", api, "--raft", raft)
        assert f"{name} is already a member" in result.err

        # So does the kit.
        async with Operator(follower.settings.api_url) as operator:
            with pytest.raises(errors.Conflict, match="not one of the members"):
                await operator.move_member("n11", api=api, raft=raft)
            with pytest.raises(errors.Conflict, match="already a member"):
                await operator.add_member(name, api=api, raft=raft)
        assert (leader.consensus.membership.version, leader.store.state.moved) == (0, {})
        # Version 0.2.0 sends this same request to add and to move, so it must stay accepted.
        assert (await call_members("POST", json={"node": name, "api": api, "raft": raft}))[0] == 200


async def test_the_api_url_of_another_member_is_refused_while_that_member_runs(tmp_path):
    async with cluster(tmp_path, size=3) as (leader, (other, follower), call_members):
        name = await stop_member(leader, other)
        for verb, node, owner in (("add-member", "new", leader), ("move-member", name, follower)):
            addresses = ("--api", f"{owner.settings.api_url}/", "--raft", free_address())
            result = await shardctl(leader, verb, node, *addresses)
            assert f"is the API URL of {owner.settings.node.name}" in result.err
        assert (leader.consensus.membership.version, leader.store.state.moved) == (0, {})
        # A member may be given its own URL, whether it runs or not.
        for node, owner in ((follower.settings.node.name, follower), (name, other)):
            member = {"node": node, "api": owner.settings.api_url}
            assert (await call_members("POST", "?dry_run=true", json=member))[0] == 200


async def test_cluster_check_notes_outdated_peers_until_a_reload(tmp_path, monkeypatch):
    monkeypatch.setattr("coordinator.process.set_up_logs", lambda *_: None)
    async with cluster(tmp_path, size=3) as (leader, (removed, follower), call_members):
        name = await stop_member(leader, removed)

        # After a move, `node.peers` in the settings has an outdated address.
        move = {"node": name, "raft": free_address(), "api": f"http://{free_address()}"}
        assert (await call_members("POST", json=move))[0] == 200
        assert f"but {name} is at {move['raft']}" in (await shardctl(leader, "check")).err

        # After a removal, it has an outdated name. Each node is noted until it reloads its
        # settings.
        assert (await call_members("DELETE", f"/{name}"))[0] == 204
        await until(lambda: name not in follower.consensus.membership.addresses)
        for node in (leader, follower):
            result, old = await shardctl(leader, "check"), node.settings
            assert (result.status, result.out[:3]) == (0, "OK:")
            assert f"{old.node.name}: node.peers lists nodes that are not members" in result.err
            peers = {peer: raft for peer, raft in old.node.peers.items() if peer != name}
            new = replace(old, node=replace(old.node, peers=peers))
            options = StartOptions(settings=old, load=lambda new=new: new)
            await Reloader(node, options, Notifier({})).reload()
        assert (await shardctl(leader, "check")).err == ""


async def test_clients_do_not_mistake_a_node_of_another_cluster_for_a_member(tmp_path):
    async with (
        cluster(tmp_path, size=3) as (leader, (first, second), _),
        running_nodes(*cluster_settings(count=1)) as (other,),
        Operator(first.settings.api_url) as operator,
    ):
        await until(lambda: other.store.state.cluster_id)

        # `cluster check` fails if its endpoints belong to two clusters.
        urls = f"{second.settings.api_url},{other.settings.api_url}"
        result = await asyncio.to_thread(run_shardctl, "--endpoints", urls, "cluster", "check")
        assert result.status == 1
        assert "is not a node of the cluster that this client reached first" in result.out
        # The operator learns all members. Then a node of another cluster takes its endpoint.
        await operator.cluster()
        await stop_member(leader, first)
        async with running_nodes(replace(other.settings, **settings_at_address_of(first))) as (
            reused,
        ):
            await until(lambda: reused.store.state.cluster_id)
            assert (await operator.cluster()).cluster_id == leader.store.state.cluster_id


async def test_status_explains_the_hold_after_a_restart_of_all_nodes(tmp_path):
    async with (
        cluster(tmp_path, size=1) as (node, _, _),
        Operator(node.settings.api_url) as operator,
    ):
        await operator.create_namespace("test")
        assert "restart" not in {hold.kind for hold in await operator.holds()}
    # Restart the cluster's only node from its disk, and wait until the hold has begun.
    async with running_nodes(node.settings) as (node,):
        await until(lambda: node.leader.is_leading and node.leader.restart.hold_ends)
        result = await asyncio.to_thread(
            run_shardctl, "--endpoints", node.settings.api_url, "status"
        )
        assert "test: All nodes restarted, so starts, moves and drains wait" in result.out
        assert (await shardctl(node, "check")).status == 0


def settings_at_address_of(node):
    """The settings that make a single node use the API address of `node`."""
    return {"api": node.settings.api, "node": NodeSettings(name="n1", peers={"n1": free_address()})}


@pytest.mark.long
async def test_moved_members_get_new_addresses_from_the_files_and_move_again(tmp_path):
    peers = {name: free_address() for name in ("n1", "n2", "n3")}
    apis, nodes = {name: free_address() for name in peers}, {}

    async def start(*names, **options):
        for name in names:
            settings = Settings(
                node=NodeSettings(name=name, peers=dict(peers)),
                api=ApiSettings(bind=apis[name]),
                storage=StorageSettings(dir=str(tmp_path / name)),
            )
            nodes[name] = Node(settings, **options)
            await nodes[name].start()

    async def stop_all():
        while nodes:
            await nodes.popitem()[1].stop()

    def is_cluster_connected():
        statuses = [node.consensus.status() for node in nodes.values()]
        return all(
            status.leader and status.cluster_id and all(peer.connected for peer in status.peers)
            for status in statuses
        ) and {status.role for status in statuses} == {"leader", "follower"}

    async def replace_node(name, raft):
        """Replace a member by a node with an empty disk at the Raft address `raft`."""
        await nodes.pop(name).stop()
        shutil.rmtree(tmp_path / name)
        await until(lambda: all(name not in node.consensus._links.up for node in nodes.values()))
        async with Operator(list(apis.values()), timeout_s=30) as operator:
            await operator.move_member(name, api=f"http://{apis[name]}", raft=raft)
        peers[name] = raft
        await start(name)
        await until(is_cluster_connected)

    try:
        await start(*peers)
        await until(is_cluster_connected)

        # Move two members, which records their new addresses in the replicated state.
        await replace_node("n2", free_address())
        await replace_node("n3", old_address := free_address())
        # After a full stop, new addresses in the settings override the recorded moves.
        await stop_all()
        peers.update({name: free_address() for name in peers})
        await start(*peers)
        await until(is_cluster_connected)

        # A move still works afterwards, even to the address of the earlier move.
        await replace_node("n3", old_address)

        # Finally, recover the cluster from n1 alone, with empty nodes n2 and n3.
        former_id = nodes["n1"].store.state.cluster_id
        await stop_all()
        for name in ("n2", "n3"):
            shutil.rmtree(tmp_path / name)
            peers[name] = free_address()
        # `former_id` names the lost cluster from whose stored state n1 recovers.
        await start("n1", former_id=former_id)
        await start("n2", "n3")
        await until(is_cluster_connected)
    finally:
        await stop_all()
